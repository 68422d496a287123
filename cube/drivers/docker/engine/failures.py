"""Classify the engine's errors by their status, and by known phrases in their free-form messages.

The phrases come from engines 20.10, 26 and 29, with both kinds of image store.
"""

import json
import re

import docker.errors
import requests
import urllib3

from cube.model.diagnostics.refusals import IMAGE_PLATFORM
from cube.model.errors import DriverFailed

# This length fits the engine's longest useful message. A limit is needed because messages are
# stored in the cluster's state.
MESSAGE_CHARS_MAX = 500

# Exceptions that a call can raise when the engine is absent, hangs or dies mid-request.
ENGINE_ERRORS = (
    requests.RequestException,
    docker.errors.DockerException,
    urllib3.exceptions.HTTPError,
    OSError,
)

NO_RUNTIME = "containerd is not running"
_RATE_LIMITED = ("pull_failed", True, "rate limited by the registry; a login may raise the limit")
_LOGIN_REQUIRED = ("image_denied", False, "the registry requires a login")
# The containerd store passes on only a registry's own sentence, and its error code becomes the status
# (moby, daemon/containerd/registry_errors.go).
_REGISTRY_STATUSES = {
    401: _LOGIN_REQUIRED,
    403: _LOGIN_REQUIRED,
    429: _RATE_LIMITED,
    503: ("pull_failed", True, ""),
}

# (phrase, code, transient, hint). The first match wins.
_PHRASES: tuple[tuple[str, str, bool, str], ...] = (
    ("invalid reference format", "image_invalid", False, "use the form registry/name:tag"),
    # The containerd store wraps these two in the words for a missing image. It also puts "no matching
    # manifest … entries:" before the error for any missing image with "platform" in its name.
    ("no matching manifest(?!.*entries: )|no match for platform"
     "|not (match|provide) the (specified|detected) .*platform",
     IMAGE_PLATFORM, False, "the image is for another architecture"),
    ("no basic auth credentials", *_LOGIN_REQUIRED),
    ("authorization token has expired", "image_denied", False,
     "ECR's passwords last 12 hours; set up amazon-ecr-credential-helper on the hosts instead"),
    ("no such image", "image_missing", False, "run docker pull on the node, or change the pull policy"),
    ("manifest unknown", "image_missing", False, "check the image's name and tag"),
    ("manifest for .* not found", "image_missing", False, "check the image's name and tag"),
    ("pull access denied", "image_missing", False, "not found, or login required"),
    ("repository does not exist", "image_missing", False, "check the image's name"),
    ("failed to resolve reference .* not found|name unknown", "image_missing", False,
     "check the image's name"),
    ("unauthorized|authentication required|403 forbidden|resource is denied", *_LOGIN_REQUIRED),
    ("toomanyrequests|too many requests|pull rate limit", *_RATE_LIMITED),
    ("mac to .*address already in use", "still_running", True, "still in use by an earlier container"),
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
    ("error gathering device information|unresolvable cdi devices", "device_missing", False, ""),
    ("could not select device driver|failed to discover gpu vendor|cdi spec not found",
     "device_missing", False, "no GPU runtime on this node"),
    ("network .* not found|no such network", "network_missing", False, ""),
    ("no space left on device|disk quota exceeded", "disk_full", True,
     "free some space, or run docker system prune"),
    ("cannot join network (namespace )?of ", "partner_gone", True, ""),
    ("is not running", "not_running", False, ""),
    ("is paused", "paused", True, "a backup may have frozen the task; try again in a few seconds"),
    ("client version .* is too (new|old)", "engine_down", True, "the engine has been replaced"),
    ("error while dialing.*containerd", "engine_down", True, NO_RUNTIME),
    ("no such container", "gone", False, ""),
    ("is already in use by container", "name_taken", False, "used by a container that Cube did not create"),
)  # fmt: skip
_COMPILED = [(re.compile(p), code, transient, hint) for p, code, transient, hint in _PHRASES]

SERVER_ERROR = 500
# HTTP statuses that mean the engine, or a proxy in front of it, is not ready or is overloaded.
_BUSY = frozenset({429, 502, 503, 504})

# Errors known to be transient, because the engine or one of its dependencies is down or overloaded.
# All other errors are permanent. The status alone is not enough: engines also return 500 when
# working_dir is a file.
_TRANSIENT = re.compile(
    "too many open files|cannot allocate memory|resource temporarily unavailable|device or resource busy"
    "|text file busy|connection (refused|reset)|connection was lost|broken pipe|transport is closing"
    "|error while dialing|ttrpc: closed|unexpected eof|(i/o|handshake) timeout|timed out"
    "|deadline exceeded|exceeded while awaiting|context canceled|shutting down|already in progress"
    "|marked for removal|xtables lock|address pool|no available ip"
)
# Transient pull errors, caused by the registry or by the network path to it.
_REGISTRY_UNAVAILABLE = re.compile(
    "no such host|server misbehaving|name resolution|no route to host|network is unreachable"
    "|unexpected http status:? (5|429)|internal server error|bad gateway|service unavailable"
    r"|gateway time-?out|: eof$|unexpected status.*: (5\d\d|429)\b"
)


def engine_down(reason: str) -> DriverFailed:
    return DriverFailed("engine_down", reason, transient=True)


def explain(text: str) -> tuple[str, bool, str] | None:
    """Return (code, transient, hint) for an engine message, or None if it is not recognized."""
    lowered = text.lower()
    for phrase, code, transient, hint in _COMPILED:
        if phrase.search(lowered):
            return code, transient, hint
    return None


def refused(error: docker.errors.APIError) -> DriverFailed:
    """Convert an engine error to DriverFailed.

    The failure is treated as permanent unless the error is known to be transient.
    """
    status = error.response.status_code if error.response is not None else SERVER_ERROR
    return refusal(status, str(error.explanation or error))


def refusal(status: int, text: str) -> DriverFailed:
    """Convert the status and the message of an error response to DriverFailed."""
    text = shorten(text) or f"HTTP status {status}"
    known = explain(text)
    if known is None:
        is_transient = status in _BUSY or _TRANSIENT.search(text.lower()) is not None
        code = "engine_refused" if status >= SERVER_ERROR else "bad_option"
        code = "engine_error" if is_transient else code
        return DriverFailed(code, f"Docker Engine: {text}", transient=is_transient)
    code, transient, hint = known
    return DriverFailed(code, f"{text} ({hint})" if hint else text, transient=transient)


def may_hide_wrong_login(text: str) -> bool:
    """Return True for the pull error that means either a missing repository or a wrong password."""
    return "pull access denied" in text


def pull_failed(image: str, text: str, status: int = 0) -> DriverFailed:
    """Convert an image pull error to DriverFailed, with a message that names the image."""
    failure = registry_failed(text, status)
    message = f"cannot pull {image}: {failure.message}"
    return DriverFailed(failure.code, message, transient=failure.transient)


def registry_failed(text: str, status: int = 0) -> DriverFailed:
    """Convert the error of a request to a registry to DriverFailed.

    The failure is treated as permanent unless the error is known to be transient.
    """
    known = explain(text) or _REGISTRY_STATUSES.get(status)
    if known is None:
        lowered = text.lower()
        is_transient = bool(_TRANSIENT.search(lowered) or _REGISTRY_UNAVAILABLE.search(lowered))
        code = "pull_failed" if is_transient else "pull_refused"
        return DriverFailed(code, shorten(text), transient=is_transient)
    code, transient, hint = known
    return DriverFailed(code, shorten(text) + (f" ({hint})" if hint else ""), transient=transient)


# Errors that mean the engine could not reach this node's own registry.
_UNREACHABLE = re.compile(
    "connection refused|i/o timeout|no route to host|network is unreachable|exceeded while awaiting"
)
# Errors that mean the registry is missing part of an image, even though the cluster's state lists
# the image.
_IMAGE_INCOMPLETE = re.compile("unknown|not found|unexpected http status: 5|unavailable")


def own_pull_failed(image: str, text: str) -> DriverFailed:
    """Convert a failed pull from this node's own registry to DriverFailed.

    The cluster's state lists the image, so any missing parts are on unresponsive nodes or have been
    lost.
    """
    lowered = text.lower()
    message = f"cannot pull {image} from this cluster: {shorten(text)}"
    if _UNREACHABLE.search(lowered):
        return DriverFailed("registry_unreachable", message, transient=True)
    known = explain(text)
    if known is not None and known[0] in ("disk_full", IMAGE_PLATFORM):
        return DriverFailed(known[0], f"{message} ({known[2]})", transient=known[1])
    # Engine 29 puts this prefix before every error that it cannot classify.
    if _IMAGE_INCOMPLETE.search(lowered.removeprefix("unknown: ")):
        message = f"cannot pull {image} from this cluster: no reachable node has the complete image"
    return DriverFailed("image_unavailable", message, transient=True)


def error_of(body: bytes) -> str:
    """Extract the error message from a response body."""
    try:
        message = json.loads(body)
    except ValueError:
        return body.decode(errors="replace")
    if isinstance(message, dict):
        return str(message.get("message") or message)
    return str(message)


def error_in_progress(line: bytes) -> tuple[str, int] | None:
    """Return the message and the status (or 0) of an error in a pull's or a load's output."""
    if b'"errorDetail":' not in line:
        return None
    detail = json.loads(line)["errorDetail"]
    return detail.get("message", ""), detail.get("code", 0)


def shorten(text: str) -> str:
    """Reduce an error message to one line, without the runtime's boilerplate prefixes."""
    text = " ".join(text.split())
    for wrapping in (
        r"^failed to create (shim )?task( for container)?: ",
        r"^OCI runtime create failed: ",
        r"^runc create failed: ",
        r"^unable to start container process: ",
        r"^failed to set up container networking: ",
        r"^driver failed programming external connectivity on endpoint \S+ \(\w+\): ",
    ):
        text = re.sub(wrapping, "", text)
    text = text.removesuffix(": unknown")
    return text if len(text) <= MESSAGE_CHARS_MAX else text[: MESSAGE_CHARS_MAX - 1] + "…"
