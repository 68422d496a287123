"""Choose the credentials for a pull: the group's own, or else the host's Docker config.

Credentials are never logged or included in error messages.
"""

import asyncio
import json
import threading
from concurrent.futures import Future

import docker.auth
import docker.errors
from docker.credentials.errors import StoreError

from cube.model.errors import DriverFailed

# A credential helper is a third-party program that may be missing, fail or return anything. If the
# helper is missing, the SDK issues a warning, which becomes an exception when warnings are treated
# as errors.
_HELPER_FAILED = (
    docker.errors.DockerException,
    StoreError,
    OSError,
    ValueError,
    KeyError,
    TypeError,
    UserWarning,
)
LOGIN_FORMAT_HINT = "expected USER:PASSWORD, or the contents of a docker config.json with auths"
# maximum concurrent lookups, including lookups that are stuck in a credential helper
HOST_LOOKUPS_MAX = 64
_host_lookups = threading.Semaphore(HOST_LOOKUPS_MAX)


def credentials_for(registry: str, login: str) -> dict[str, str]:
    """Return the credentials for a registry, or {} if there is no login for it.

    `login` is the content of the group's registry_secret. If it is empty, the agent user's
    ~/.docker/config.json (or the one in DOCKER_CONFIG) is read on each call, including its
    credential helpers.
    """
    return _login_from_secret(login, registry) if login else _login_from_host(registry)


def header_for(registry: str, login: str) -> dict[str, str]:
    """Return credentials_for() as the engine's authentication header, or {} if there are none."""
    if not (credentials := credentials_for(registry, login)):
        return {}
    header: bytes = docker.auth.encode_header(credentials)
    return {"X-Registry-Auth": header.decode()}


async def look_up_header(registry: str, login: str) -> dict[str, str]:
    """Return header_for() without blocking the event loop.

    A credential helper may hang forever. It therefore runs on a daemon thread, which neither
    occupies a shared pool nor delays the agent's exit.
    """
    if login:
        return header_for(registry, login)
    if not _host_lookups.acquire(blocking=False):
        raise DriverFailed(
            "login_failed", "the host's docker credential helper is not responding", transient=True
        )
    header: Future[dict[str, str]] = Future()
    header.set_running_or_notify_cancel()

    def look_up() -> None:
        try:
            found = header_for(registry, "")
        except Exception as error:  # noqa: BLE001  # re-raised in the caller
            _host_lookups.release()
            header.set_exception(error)
        else:
            _host_lookups.release()
            header.set_result(found)

    threading.Thread(target=look_up, name="docker-login", daemon=True).start()
    return await asyncio.wrap_future(header)


def _login_from_secret(login: str, registry: str) -> dict[str, str]:
    if not login.lstrip().startswith("{"):
        user, colon, password = login.strip().partition(":")
        if not (user and colon and password):
            raise _invalid("invalid format")
        return {"username": user, "password": password, "serveraddress": registry}
    try:
        content = json.loads(login)
        auths = docker.auth.AuthConfig.parse_auth(content["auths"], raise_on_error=True)
    except ValueError, KeyError, TypeError, AttributeError, docker.errors.DockerException:
        raise _invalid("cannot parse auths") from None
    credentials = docker.auth.AuthConfig({"auths": auths}).resolve_authconfig(registry)
    if not credentials:
        raise _invalid(f"no login for {registry}")
    return dict(credentials)


def _login_from_host(registry: str) -> dict[str, str]:
    try:
        return dict(docker.auth.load_config().resolve_authconfig(registry) or {})
    except _HELPER_FAILED:
        raise DriverFailed(
            "login_failed",
            f"the agent's user has no docker login for {registry}; "
            "run docker login there, or set registry_secret (under docker in a job file, or "
            "x-cube.docker in a compose file)",
            transient=True,
        ) from None


def _invalid(reason: str) -> DriverFailed:
    return DriverFailed(
        "login_invalid", f"registry_secret: {reason} ({LOGIN_FORMAT_HINT})", transient=False
    )
