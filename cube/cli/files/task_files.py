"""Read files and command output from running tasks, using the same sessions as `cube exec`."""

import contextlib
import io
import os
import tarfile
import threading
from collections.abc import Container
from concurrent.futures import ThreadPoolExecutor

from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.data.deploys.surveys import Present, read_survey
from cube.model.sessions import ExecOrder, FileOrder
from cube.model.storage import bundles

TAR_OVERHEAD_BYTES = 64 << 10


def run_order(
    client: Client,
    task: str,
    order: ExecOrder,
    stdin: int | None,
    stdout: int | None,
    stderr: int | None,
) -> int | None:
    """Run an exec request in a task with the given file descriptors, and return its exit code.

    If the descriptor for an output stream is None, that stream is discarded.
    """
    with contextlib.ExitStack() as stack:
        conversation = client.exec(task, order)
        stack.callback(conversation.close)
        devnull = os.open(os.devnull, os.O_RDWR)
        (wake, unused) = os.pipe()
        for fd in (devnull, wake, unused):
            stack.callback(os.close, fd)
        outs = {1: devnull if stdout is None else stdout, 2: devnull if stderr is None else stderr}
        return conversation.run(stdin, outs, wake, lambda: None).exit_code


def capture(
    client: Client, task: str, order: ExecOrder, bytes_max: int
) -> tuple[int | None, bytes]:
    """Run an exec request and return its exit code and the first `bytes_max` bytes of output.

    The exit code is None if the command was cut off.
    """
    read, write = os.pipe()
    output: list[bytes] = []

    def listen() -> None:
        with open(read, "rb") as pipe:
            output.append(pipe.read(bytes_max))

    listener = threading.Thread(target=listen, daemon=True)
    listener.start()
    code: int | None = None
    try:
        with contextlib.suppress(BrokenPipeError):
            code = run_order(client, task, order, None, write, None)
    finally:
        os.close(write)
        listener.join()
    return code, output[0]


def read_file(client: Client, task: str, path: str, bytes_max: int) -> bytes | None:
    """Return the contents of a file in a container, or None if the file does not exist.

    Raise ValueError if the file is too large or not a regular file. May also raise ClientError.
    """
    order = ExecOrder(argv=("tar", "-cf", "-", path), files=FileOrder(action="get", path=path))
    try:
        _, archive = capture(client, task, order, bytes_max + TAR_OVERHEAD_BYTES)
    except ApiProblem as problem:
        if problem.status == 404:
            return None
        raise
    with contextlib.suppress(tarfile.TarError), tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        header = tar.next()
        if header is not None and header.isreg() and (file := tar.extractfile(header)):
            return file.read()
    raise ValueError(f"{path} is too large, or not a regular file")


def survey(
    client: Client, task: str, directory: str, root: str, names: Container[str]
) -> dict[str, Present]:
    """Return those of the `names` in a container's directory that are at or below `root`.

    Raise ValueError if they cannot be read. May also raise ClientError.
    """
    path = f"{directory}/{root}".rstrip("/")
    parent, _, last = path.rpartition("/")
    argv = ("tar", "-cf", "-", "-C", parent or "/", "--", last)
    order = ExecOrder(argv=argv, files=FileOrder(action="get", path=path))
    read, write = os.pipe()

    def listen() -> dict[str, Present]:
        with open(read, "rb") as pipe:
            found = read_survey(pipe, root, names, bundles.BYTES_MAX)
            pipe.read(TAR_OVERHEAD_BYTES)
            return found

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(listen)
        try:
            code = run_order(client, task, order, None, write, None)
        except BrokenPipeError:
            code = None
        except ApiProblem as problem:
            if problem.status == 404:
                return {}
            raise
        finally:
            os.close(write)
    if code != 0 or result.exception():
        raise ValueError(f"cannot read {path}")
    return result.result()
