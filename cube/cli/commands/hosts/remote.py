"""Run shell scripts as root on hosts, with the system's ssh."""

import shlex
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from cube.cli.errors import ssh_hint
from cube.cli.exits import FAILED, FORBIDDEN, TIMED_OUT, CommandError
from cube.client import ssh
from cube.client.errors import SshFailed, SshTimedOut
from cube.client.ssh import Destination, Result
from cube.model.units import format_duration, plural

TIMEOUT_S = 300.0
PARALLEL_MAX = 16
LINES_SHOWN_MAX = 15  # the cause of a failure is at the end of the output
_AS_ROOT = 'test "$(id -u)" = 0 || set -- sudo -n "$@"; exec "$@"'
_PREAMBLE = f"""\
export LC_ALL=C PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin
cd /; umask 022; echo {ssh.BEGIN}
"""
# A script outlives an interrupted command. It then finishes its work, and the next one waits for it.
EXCLUSIVELY = "trap '' HUP PIPE; exec 9>/run/cube-host.lock; flock 9\n"


def as_root(script: str) -> str:
    """Return the command that runs the script as root. Hosts log it, so it must hold no secret."""
    return shlex.join(["sh", "-c", _AS_ROOT, "sh", "sh", "-c", _PREAMBLE + script])


def attempt(
    destination: Destination, script: str, data: bytes = b"", timeout_s: float = TIMEOUT_S
) -> Result:
    """Run the script with `data` as its input, and return its result even if it fails.

    Raise CommandError if the script did not start as root, or did not end in time.
    """
    try:
        ssh.connect(destination)
        try:
            result = ssh.run(destination, as_root(script), data, timeout_s)
        except SshTimedOut:
            what = f"{destination} did not finish within {format_duration(round(timeout_s * 1000))}"
            raise CommandError(TIMED_OUT, what, hint=f"ssh ssh://{destination}") from None
    except SshFailed as error:
        hint = ssh_hint(destination.url, error.cause)
        raise CommandError(FAILED, f"cannot connect to {destination}", str(error), hint) from None
    if result.has_begun:
        return result
    why = last_lines(result.errors)
    hint = "connect as root, or as a user who may run sudo without a password"
    raise CommandError(FORBIDDEN, f"cannot become root on {destination}", why, hint)


def run(
    destination: Destination,
    action: str,
    script: str,
    data: bytes = b"",
    timeout_s: float = TIMEOUT_S,
) -> str:
    """Run the script and return its output. Raise CommandError, naming `action`, if it fails."""
    result = attempt(destination, script, data, timeout_s)
    if result.code:
        raise failure(destination, action, result)
    return result.output


def failure(destination: Destination, action: str, result: Result) -> CommandError:
    why = last_lines(result.output + result.errors) or f"exit code {result.code}"
    hint = "fix the problem and run the same command again; it resumes where it stopped"
    return CommandError(FAILED, f"cannot {action} on {destination}", why, hint)


def last_lines(text: str) -> str:
    return "\n".join([line for line in text.splitlines() if line.strip()][-LINES_SHOWN_MAX:])


def for_each[T, R](
    items: Sequence[T], work: Callable[[T], R], at_once: int = PARALLEL_MAX
) -> list[R]:
    """Return the result of `work` for each item. If any fail, raise one error for all of them."""

    def outcome(item: T) -> R | CommandError:
        try:
            return work(item)
        except CommandError as error:
            return error

    if at_once == 1:
        outcomes = list(map(outcome, items))
    else:
        with ThreadPoolExecutor(at_once) as pool:
            outcomes = list(pool.map(outcome, items))
    raise_all([one for one in outcomes if isinstance(one, CommandError)])
    return [one for one in outcomes if not isinstance(one, CommandError)]


def raise_all(errors: Sequence[CommandError]) -> None:
    """Raise one error that tells of all the given ones, if there are any."""
    if len(errors) == 1:
        raise errors[0]
    if errors:
        why = "\n".join(f"{one.what}\n{one.why}".strip().replace("\n", "\n  ") for one in errors)
        hint = "\n".join(dict.fromkeys(one.hint for one in errors if one.hint))
        raise CommandError(errors[0].code, plural(len(errors), "problem"), why, hint)
