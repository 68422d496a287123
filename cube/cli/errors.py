"""Turn exceptions into error messages and exit codes. This module is imported only when an error occurs."""

import os

from cube.cli.exits import (
    CONFLICT,
    FAILED,
    FORBIDDEN,
    NO_CLUSTER,
    NOT_FOUND,
    TIMED_OUT,
    USAGE,
    CommandError,
    print_error,
)
from cube.client.errors import ApiProblem, BadAnswer, NoAgent, StreamBroken, Unreachable
from cube.client.transport import PORT_DEFAULT, parse_address
from cube.model.paths import default_data_dir
from cube.onefile.errors import BuildError

_BY_STATUS = {
    400: USAGE,
    401: FORBIDDEN,
    403: FORBIDDEN,
    404: NOT_FOUND,
    409: CONFLICT,
    412: CONFLICT,
    413: USAGE,
    415: USAGE,
    422: USAGE,
    429: NO_CLUSTER,
    501: USAGE,
    503: NO_CLUSTER,
    504: TIMED_OUT,
}


def exit_code_of(status: int) -> int:
    """Return the exit code for an HTTP error status."""
    return _BY_STATUS.get(status, FAILED)


def report(error: BaseException, *, has_address: bool = True) -> int:
    """Print an error to stderr and return its exit code. Re-raise unexpected errors.

    `has_address` is True if the user specified which cluster to use.
    """
    command_error = to_command_error(error, has_address=has_address)
    if command_error is None:
        raise error
    print_error(command_error.what, command_error.why, command_error.hint)
    return command_error.code


def to_command_error(error: BaseException, *, has_address: bool = True) -> CommandError | None:
    """Convert a known error to a CommandError, or return None for any other exception."""
    match error:
        case CommandError():
            return error
        case ApiProblem():
            return _from_api_problem(error)
        case NoAgent():
            return _from_no_agent(error, has_address=has_address)
        case StreamBroken():
            return CommandError(
                NO_CLUSTER, str(error) or "lost the connection", hint="run the command again"
            )
        case BadAnswer():
            return CommandError(
                NO_CLUSTER, str(error), "this address is not a Cube agent of this release"
            )
        case BuildError():
            return CommandError(FAILED, error.what, error.why, error.hint)
        case _:
            return None


def _from_api_problem(problem: ApiProblem) -> CommandError:
    code = exit_code_of(problem.status)
    match problem.code:
        case "not_an_agent":
            return CommandError(
                NO_CLUSTER,
                f"this address is not a Cube agent (HTTP status {problem.status})",
                hint="cube --addr HOST:PORT status    with the address of an agent (or set CUBE_ADDR)",
            )
        case "not_joined" | "not_ready":
            hint = problem.hint or "the same command in a few seconds"
            return CommandError(code, "the agent is not ready yet", problem.detail, hint)
        case "unauthenticated":
            return CommandError(
                code,
                "this cluster requires an API token",
                problem.detail,
                "cube login HOST    prompts for a token and saves it; or use CUBE_TOKEN or --token-file\n"
                "cube token create  creates one, as an operator or as root on any node; if the data\n"
                "                   directory has a revoked operator-token file, delete it first",
            )
        case _:
            pass
    causes = [
        f"{item.path or item.pointer}: {item.detail}" + (f" ({item.hint})" if item.hint else "")
        for item in problem.errors
    ]
    if len(causes) == 1:
        return CommandError(code, causes[0])
    if causes:
        return CommandError(code, f"{len(causes)} errors", "\n".join(causes))
    return CommandError(code, problem.detail, "\n".join(problem.candidates), problem.hint)


def _from_no_agent(error: NoAgent, *, has_address: bool) -> CommandError:
    """Return the error for an unreachable agent, with a hint that fits the cause."""
    where = ", ".join(address for address, _ in error.causes)
    if through_ssh := [pair for pair in error.causes if parse_address(pair[0]).ssh]:
        why = "\n".join(dict.fromkeys(str(cause) for _, cause in error.causes))
        hint = ssh_hint(*through_ssh[0])
        return CommandError(NO_CLUSTER, f"cannot reach a Cube agent at {where}", why, hint)
    why = "; ".join(dict.fromkeys(str(cause) for _, cause in error.causes))
    if error.unencrypted:
        why += (
            "\nwith an API token or a CA, HTTPS is required unless the address starts with http://"
        )
    hint = _hint(error, has_address=has_address)
    return CommandError(NO_CLUSTER, f"cannot reach a Cube agent at {where}", why, hint)


def ssh_hint(url: str, cause: Unreachable | str) -> str:
    """Return the hint for a failure to reach an ssh:// address."""
    from cube.client.ssh import parse_destination

    destination = parse_destination(url)
    port = f" -p {destination.port}" if destination.port else ""
    ssh = f"ssh{port} {destination.user}{'@' if destination.user else ''}{destination.host}"
    other_port = f"cube login ssh://{destination}/PORT    if the agent uses a different --http port"
    hints: dict[Unreachable | str, str] = {
        Unreachable.SSH_MISSING: "install the OpenSSH client (the package openssh-client)",
        Unreachable.SSH_NO_AGENT: f"{ssh} systemctl status cube\n{other_port}",
        Unreachable.NO_HTTPS: f"{other_port}; agents with --insecure cannot be reached through ssh",
        Unreachable.UNKNOWN_CA: f"cube login {url}    saves the address, the CA and a token",
    }
    return hints.get(
        cause, f"{ssh}    tests the connection and lets you accept an unknown host key"
    )


def is_service_here() -> bool:
    """Return True if a local node runs as root and its operator token is unreadable by the user."""
    return os.geteuid() != 0 and os.path.exists(default_data_dir({}, is_root=True))


def _hint(error: NoAgent, *, has_address: bool) -> str:
    first = parse_address(error.causes[0][0])
    if error.unencrypted:
        plain = ",".join(error.unencrypted).replace("https://", "http://")
        return f"cube --addr {plain} …    for agents with --insecure, such as those started by cube dev"
    causes = {cause for _, cause in error.causes}
    if Unreachable.RAFT in causes:
        return f"{first.host}:{PORT_DEFAULT}    the default API port (set by --http)"
    if causes & {Unreachable.SPEAKS_TLS, Unreachable.UNKNOWN_CA}:
        port = "" if first.port == PORT_DEFAULT else f":{first.port}"
        login = f"cube login {first.host}{port}"
        service = (
            "" if has_address or not is_service_here() else "sudo cube …    as root on this host\n"
        )
        return (
            f"{service}{login}    shows the CA, and saves it with the address and a token\n"
            f"{'cube --cacert FILE …':<{len(login)}}    with ca.crt from a node's data directory"
        )
    if not has_address:
        from cube.cli.install.systemd import NAME, UNIT

        if os.path.exists(UNIT):
            return f"systemctl status {NAME}    shows why this host's agent is not running"
        return (
            "cube host add USER@HOST...    create a cluster on your hosts\n"
            "cube login HOST               use an existing cluster\n"
            "cube dev                      start a temporary cluster on this machine"
        )
    hint = "cube context show         shows which cluster is used, and why\n"
    if Unreachable.TIMED_OUT in causes and not first.ssh:
        hint = f"check that the hosts' firewall opens TCP port {first.port} to this machine\n{hint}"
    if first.port != PORT_DEFAULT and Unreachable.CONNECTION_CLOSED in causes:
        return f"{hint}cube --addr {first.host}:{PORT_DEFAULT} …   the default API port"
    return f"{hint}cube --addr HOST:PORT …   another node, or a comma-separated list of nodes"
