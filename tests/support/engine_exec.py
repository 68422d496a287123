"""Read the complete output of a command that runs in a container."""

import docker
import docker.errors

HEADER_BYTES = 8  # a frame starts with the stream's number, padding and a 32-bit length


def exec_output(client: docker.APIClient, exec_id: str) -> bytes:
    """Start a created exec instance, and return its stdout and stderr.

    The SDK's exec_start() reads from the raw socket, so it loses any output that arrives together
    with the HTTP headers. This happens when the machine is busy.
    """
    url = f"{client.base_url}/v{client.api_version}/exec/{exec_id}/start"
    response = client.post(url, json={"Detach": False, "Tty": False}, timeout=None)
    if not response.ok:
        raise docker.errors.APIError(response.text, response=response)
    frames, output, position = response.content, bytearray(), 0
    while position < len(frames):
        start = position + HEADER_BYTES
        position = start + int.from_bytes(frames[start - 4 : start], "big")
        output += frames[start:position]
    return bytes(output)
