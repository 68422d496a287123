"""Push local Docker images to the cluster by having the engine push to a local proxy port."""

import signal
import subprocess
from collections.abc import Mapping
from typing import Any

from cube.cli.context import Settings
from cube.cli.exits import FAILED, CommandError
from cube.cli.images import engine
from cube.cli.images.archive import send_saved
from cube.cli.images.transfer import Progress, check_rights, cluster_image_name, print_push_summary
from cube.cli.output import note
from cube.client.registry_port import Passed, RegistryPort

POLL_INTERVAL_S = 0.2  # interval between progress updates
EXIT_TIMEOUT_S = 10.0  # time allowed for `docker push` to exit after SIGTERM
ATTEMPTS_MAX = 3  # with containerd's image store, the engine does not repeat a broken upload


def send(
    settings: Settings, sources: Mapping[str, str], *, is_build: bool = False
) -> dict[str, str]:
    """Push local images to the cluster, and return their digests by name.

    `sources` maps each name in the cluster to the image's name in the local engine. See PushImage
    for `is_build`. May raise CommandError, ApiProblem or NoAgent.
    """
    named = {image: cluster_image_name(image) for image in sources}
    layers = {image: engine.count_layers(source) for image, source in sources.items()}
    check_rights(settings.client.registry(), next(iter(named.values()))[0])
    digests = {}
    with RegistryPort(settings.another_client) as port:
        for image, (repository, tag) in named.items():
            passed = port.begin(is_build=is_build)
            address = f"127.0.0.1:{port.port}/{repository}:{tag}"
            stderr = _push(image, sources[image], address, passed, layers[image])
            if stderr is None:
                print_push_summary(image, passed)
                digests[image] = passed.digest
            elif passed.asked:
                raise _push_error(image, passed, stderr)
            # The engine runs on another host or in a virtual machine, as with Docker Desktop.
            else:
                note(f"Docker Engine runs elsewhere; sending {image} through `docker save`")
                digests[image] = send_saved(settings, image, sources[image], is_build=is_build)
    return digests


def _push(image: str, source: str, address: str, passed: Passed, layers: int) -> str | None:
    """Push an image under a temporary tag. Return Docker's error output, or None on success."""
    progress = Progress(image, layers)

    def end(number: int, _: Any) -> None:
        raise SystemExit(128 + number)

    before = signal.signal(signal.SIGTERM, end)  # CI systems send SIGTERM to cancel a pipeline
    try:
        tagged = engine.docker("tag", source, address)
        if tagged.returncode:
            raise CommandError(FAILED, f"cannot tag {image}", engine.last_line(tagged.stderr))
        for _ in range(ATTEMPTS_MAX - 1):
            stderr = _run_push(address, passed, progress)
            if stderr is None or passed.refused is None or passed.is_final:
                return stderr
            passed.refused = None
        return _run_push(address, passed, progress)
    finally:
        progress.clear()
        engine.remove_tags(address)
        signal.signal(signal.SIGTERM, before)


def _run_push(address: str, passed: Passed, progress: Progress) -> str | None:
    """Run `docker push` and return its error output, or None on success."""
    argv = ["docker", "push", "--quiet", address]
    if engine.is_podman():
        argv.insert(2, "--tls-verify=false")
    with subprocess.Popen(
        argv,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        errors="replace",
    ) as pushing:
        try:
            while True:
                try:
                    _, stderr = pushing.communicate(timeout=POLL_INTERVAL_S)
                    return stderr if pushing.returncode else None
                except subprocess.TimeoutExpired:
                    progress.show(passed)
                # Give up now, because the Docker Engine would otherwise keep retrying for a minute.
                if passed.is_final:
                    return ""
        finally:
            _terminate(pushing)


def _terminate(process: subprocess.Popen[str]) -> None:
    """Terminate `docker push`. The engine cancels the push when its client disconnects."""
    if process.poll() is None:
        process.terminate()
        try:
            process.wait(EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()


def _push_error(image: str, passed: Passed, stderr: str) -> Exception:
    if passed.refused is not None:
        return passed.refused
    return CommandError(FAILED, f"docker could not push {image}", engine.last_line(stderr))
