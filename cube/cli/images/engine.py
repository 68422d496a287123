"""Wrappers around the local `docker` command.

Running the command ensures that the user's Docker contexts, DOCKER_HOST and logins all apply.
Podman's `docker` shim also works.
"""

import contextlib
import difflib
import json
import signal
import subprocess
import sys
from typing import Any

from cube.cli.exits import FAILED, NOT_FOUND, CommandError
from cube.model.units import listed

IMAGES_SHOWN = 5
# timeout for removing a temporary tag; the tag is left behind if the engine hangs
UNTAG_TIMEOUT_S = 10.0
_NO_DOCKER = "the `docker` command is not installed on this machine"
_NO_IMAGE = ("no such image", "no such object", "image not known")


def docker(*arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run `docker` and capture its output. Raise CommandError if it cannot be started."""
    try:
        return subprocess.run(
            ["docker", *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            **options,
        )
    except OSError as error:
        raise no_docker(error) from None


def no_docker(error: OSError) -> CommandError:
    is_missing = isinstance(error, FileNotFoundError)
    return CommandError(
        FAILED,
        _NO_DOCKER if is_missing else f"cannot run docker: {error.strerror}",
        hint=f"{install_hint('docker.io', 'docker colima')}\n"
        "cube image push --file web.tar    (an archive from `docker save` on a machine that has the image)",
    )


def install_hint(debian: str, homebrew: str) -> str:
    """Return the command that installs one of Docker's programs on this machine."""
    system: str = sys.platform
    if system == "darwin":
        return f"brew install {homebrew}    (or install Docker Desktop)"
    return f"apt-get install {debian}"


def last_line(text: str) -> str:
    """Return the last non-empty line of a program's error output."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    return lines[-1] if lines else ""


def count_layers(image: str) -> int:
    """Return the number of layers of a local image. Raise CommandError if it cannot be inspected."""
    done = docker("image", "inspect", image)
    if done.returncode == 0:
        try:
            return len(json.loads(done.stdout)[0]["RootFS"]["Layers"] or ())
        except ValueError, LookupError, TypeError:
            return 0
    if any(marker in done.stderr.lower() for marker in _NO_IMAGE):
        raise _unknown(image)
    raise no_engine(done.stderr)


def platform_of(image: str) -> str:
    """Return the platform of a local image, or "" if the engine does not tell."""
    text = docker("image", "inspect", "--format", "{{.Os}}/{{.Architecture}}", image).stdout.strip()
    return text if all(text.split("/")) else ""


def check() -> None:
    """Raise CommandError if `docker` is not installed or the engine does not respond."""
    done = docker("version", "--format", "{{.Server.Version}}")
    if done.returncode:
        raise no_engine(done.stderr)


def no_engine(stderr: str) -> CommandError:
    why = last_line(stderr)
    what = "Docker Engine is not responding"
    hint = "docker info    shows which engine is used; DOCKER_HOST or `docker context use` selects another"
    if "permission denied" in why.lower():
        what = "this user does not have permission to use Docker Engine"
        why = why.rpartition("dial unix ")[2]
        hint = "sudo usermod -aG docker $USER    and log in again; or run this command with sudo"
    return CommandError(FAILED, what, why, hint)


def _unknown(image: str) -> CommandError:
    done = docker("image", "ls", "--format", "{{.Repository}}:{{.Tag}}")
    local_images = [name for name in done.stdout.split() if "<none>" not in name]
    name = image if ":" in image.rpartition("/")[2] else f"{image}:latest"
    near = difflib.get_close_matches(name, local_images, n=1, cutoff=0.7)
    near = (
        near
        or [
            candidate
            for candidate in local_images
            if candidate.partition(":")[0] == name.partition(":")[0]
        ][:1]
    )
    if near:
        why = ""
        hint = f"cube image push {near[0]}"
    else:
        why = (
            f"available images: {listed(local_images, IMAGES_SHOWN)}"
            if local_images
            else "it has no images"
        )
        hint = f"docker build -t {image} ."
    return CommandError(NOT_FOUND, f"this machine's Docker Engine has no image {image}", why, hint)


def is_podman() -> bool:
    """Return True if `docker` is podman, which needs a flag to use a registry without TLS."""
    return "podman" in docker("--version").stdout.lower()


def remove_tags(*names: str) -> None:
    """Remove image tags from the Docker Engine, ignoring Ctrl-C during the removal."""
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with contextlib.suppress(subprocess.TimeoutExpired):
            docker("image", "rm", "--no-prune", *names, timeout=UNTAG_TIMEOUT_S)
    finally:
        signal.signal(signal.SIGINT, before)
