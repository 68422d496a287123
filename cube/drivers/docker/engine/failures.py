"""What the engine's refusals mean. It speaks in prose, so this is a table of its phrases.

Phrases were collected from engine 20.10; later ones word them alike.
"""

from __future__ import annotations

import re

import docker.errors
import requests
import urllib3

from cube.model.errors import DriverFailed

MESSAGE_CHARS_MAX = 500  # enough for the engine's longest useful sentence; it ends up in the state

# Anything that can come out of a call when the engine is not there, hangs, or dies half-way.
WEATHER = (
    requests.RequestException,
    docker.errors.DockerException,
    urllib3.exceptions.HTTPError,
    OSError,
)

# (phrase, code, transient, hint); the first that is found counts.
_PHRASES: tuple[tuple[str, str, bool, str], ...] = (
    ("invalid reference format", "image_invalid", False, "write it as registry/name:tag"),
    ("no such image", "image_missing", False, "docker pull it on the node, or set docker.pull"),
    ("manifest unknown", "image_missing", False, "check the image's name and tag"),
    ("manifest for .* not found", "image_missing", False, "check the image's name and tag"),
    ("pull access denied", "image_missing", False, "not found, or login required"),
    ("repository does not exist", "image_missing", False, "check the image's name"),
    ("failed to resolve reference .* not found|name unknown", "image_missing", False,
     "check the image's name"),
    ("no basic auth credentials|unauthorized|authentication required|403 forbidden|resource is denied",
     "image_denied", False, "the registry requires a login"),
    ("no matching manifest|not (match|provide) the (specified|detected) .*platform", "image_platform",
     False, "the image is for another architecture"),
    ("toomanyrequests|too many requests", "pull_failed", True, "rate limited by the registry"),
    ("port is already allocated|address already in use", "port_taken", False, ""),
    ("cannot assign requested address", "address_missing", False, "not an address of this host"),
    ("exec.*docker-init.*(not found|no such file)", "init_missing", False, "install tini"),
    ("executable file not found", "command_not_found", False, ""),
    ("exec: .*no such file or directory", "command_not_found", False, ""),
    ("exec: .*(is a directory|not a directory)", "command_not_found", False, ""),
    ("exec: .*(permission denied|exec format error)", "command_not_executable", False, ""),
    ("exec format error", "command_not_executable", False, "the image is for another architecture"),
    ("no command specified", "command_not_found", False, "the image has no command; set command"),
    ("unable to find (user|group)|no matching entries in (passwd|group)", "user_missing", False, ""),
    ("bind source path does not exist", "mount_missing", False, ""),
    ("error gathering device information", "device_missing", False, ""),
    ("could not select device driver", "device_missing", False, "no GPU runtime on this node"),
    ("network .* not found|no such network", "network_missing", False, ""),
    ("no space left on device|disk quota exceeded", "disk_full", True,
     "free some space, or docker system prune"),
    ("cannot join network of a non running container", "partner_gone", True, ""),
    ("is not running|is paused", "not_running", False, ""),
    ("client version .* is too (new|old)", "engine_down", True, "the engine has been replaced"),
    ("no such container", "gone", False, ""),
    ("is already in use by container", "name_taken", False, "used by a container that Cube did not create"),
)  # fmt: skip
_COMPILED = [(re.compile(p), code, transient, hint) for p, code, transient, hint in _PHRASES]

SERVER_ERROR = 500
# Statuses of an engine, or of a proxy before it, that is not ready or has too much to do.
_BUSY = frozenset({429, 502, 503, 504})

# Known to pass by itself: the engine, or what it asked, is away or has too much to do. Everything else is a
# refusal: engines say 500 of a working_dir that is a file, too.
_PASSING = re.compile(
    "too many open files|cannot allocate memory|resource temporarily unavailable|device or resource busy"
    "|text file busy|connection (refused|reset)|connection was lost|broken pipe|transport is closing"
    "|error while dialing|ttrpc: closed|unexpected eof|(i/o|handshake) timeout|timed out"
    "|deadline exceeded|exceeded while awaiting|context canceled|shutting down|already in progress"
    "|marked for removal|xtables lock|address pool|no available ip"
)
# Likewise of a pull: the registry, or the way to it.
_REGISTRY_AWAY = re.compile(
    "no such host|server misbehaving|name resolution|no route to host|network is unreachable"
    "|unexpected http status:? (5|429)|internal server error|bad gateway|service unavailable"
    "|gateway time-?out|: eof$"
)


def engine_down(reason: str) -> DriverFailed:
    return DriverFailed("engine_down", reason, transient=True)


def explain(text: str) -> tuple[str, bool, str] | None:
    """Code, transient, hint for a sentence of the engine's; None when the table lacks it."""
    lowered = text.lower()
    for phrase, code, transient, hint in _COMPILED:
        if phrase.search(lowered):
            return code, transient, hint
    return None


def refused(error: docker.errors.APIError) -> DriverFailed:
    """The engine answered no. That is lasting, unless it is known to pass."""
    text = shorten(str(error.explanation or error))
    known = explain(text)
    if known is None:
        status = error.response.status_code if error.response is not None else SERVER_ERROR
        passes = status in _BUSY or _PASSING.search(text.lower()) is not None
        code = "engine_refused" if status >= SERVER_ERROR else "bad_option"
        code = "engine_error" if passes else code
        return DriverFailed(code, f"Docker Engine: {text}", transient=passes)
    code, transient, hint = known
    return DriverFailed(code, f"{text} ({hint})" if hint else text, transient=transient)


def pull_failed(image: str, text: str) -> DriverFailed:
    """A pull ended with this text. That is lasting, unless it is known to pass."""
    known = explain(text)
    if known is None:
        lowered = text.lower()
        passes = bool(_PASSING.search(lowered) or _REGISTRY_AWAY.search(lowered))
        code = "pull_failed" if passes else "pull_refused"
        return DriverFailed(code, f"cannot pull {image}: {shorten(text)}", transient=passes)
    code, transient, hint = known
    return DriverFailed(
        code,
        f"cannot pull {image}: {shorten(text)}" + (f" ({hint})" if hint else ""),
        transient=transient,
    )


# Of a pull from this node's own registry: the engine did not get through to it.
_NOT_REACHED = re.compile(
    "connection refused|i/o timeout|no route to host|network is unreachable|exceeded while awaiting"
)
# It answered that it has not all of the image, though the cluster's state has it.
_NOT_HAD = re.compile("unknown|not found|unexpected http status: 5|unavailable")


def own_pull_failed(image: str, text: str) -> DriverFailed:
    """A pull from this node's own registry ended with this text. The cluster's state has the image, so
    what is missing of it lies on nodes that do not respond, or is lost."""
    lowered, told = text.lower(), f"cannot pull {image} from this cluster: {shorten(text)}"
    if _NOT_REACHED.search(lowered):
        return DriverFailed("registry_unreachable", told, transient=True)
    known = explain(text)
    if known is not None and known[0] == "disk_full":
        return DriverFailed(known[0], f"{told} ({known[2]})", transient=known[1])
    if _NOT_HAD.search(lowered):
        told = f"cannot pull {image} from this cluster: no node that responds has all of it"
    return DriverFailed("image_unavailable", told, transient=True)


def shorten(text: str) -> str:
    """One line, and without the layers of prose that every runtime error is wrapped in."""
    text = " ".join(text.split())
    for wrapping in (
        r"^failed to create (shim )?task( for container)?: ",
        r"^OCI runtime create failed: ",
        r"^runc create failed: ",
        r"^unable to start container process: ",
        r"^driver failed programming external connectivity on endpoint \S+ \(\w+\): ",
    ):
        text = re.sub(wrapping, "", text)
    text = text.removesuffix(": unknown")
    return text if len(text) <= MESSAGE_CHARS_MAX else text[: MESSAGE_CHARS_MAX - 1] + "…"
