"""Start a temporary copy of a project for `cube exec --at`, `cube cp --at` and `volume verify`."""

import contextlib
import time
from collections.abc import Callable, Iterator

from cube.cli.backup_time import local_time, parse_at
from cube.cli.context import Settings
from cube.cli.exits import FAILED, TIMED_OUT, USAGE, CommandError
from cube.cli.names import find_group, job_of, names_group
from cube.cli.output import note
from cube.cli.refusals import explaining
from cube.cli.waiting.watching import retry_during_outages
from cube.client.client import Client
from cube.client.clustertime import now
from cube.client.errors import ClientError
from cube.model.ids import task_name
from cube.model.storage.operations import COPY_SEPARATOR
from cube.model.views.volumes import VerificationView

POLL_S = 0.2
KEEP = "10m"  # how long the copy outlives a client that was killed before it could delete it
_STEPS = {
    "restoring": "restoring a copy of {project} on {node}, as {copy}",
    "starting": "starting the copy, which can reach nothing outside itself",
}


@contextlib.contextmanager
def task_in_copy(settings: Settings, name: str, at: str) -> Iterator[str]:
    """Yield the task that stands for the task or group `name` in a copy, and delete that after."""
    client = settings.client
    project, service = _service_of(client, name)
    copy = start_copy(client, project, at, service=service, keep=KEEP)
    try:
        copy = wait_until_ready(settings, copy, lambda: client.temporary_copy(project, copy.id))
        for line in copy.untested:
            note(f"warning: {line}")
        note(f"this is a copy as of {local_time(copy.backup_at)}; changes to it are discarded")
        yield task_name(copy.copy, service, 0)
    except CommandError, ClientError:
        _raise_if_deleted(client, copy)
        raise
    except KeyboardInterrupt:
        note("interrupted; deleting the copy")
        raise
    finally:
        with contextlib.suppress(ClientError):  # its node deletes it after KEEP
            client.delete_copy(project, copy.id)


def start_copy(client: Client, project: str, at: str | None, **choice: str) -> VerificationView:
    """Start a copy of the data that --at names. May raise CommandError."""
    data = {} if at is None else _data_at(at)
    with explaining(f"cannot start a copy of {project}"):
        return client.start_copy(project, **data, **choice)


def wait_until_ready(
    settings: Settings, test: VerificationView, refresh: Callable[[], VerificationView]
) -> VerificationView:
    """Show the test's steps until its copy is open or it has passed. May raise CommandError."""
    retry_during_outages(settings, settings.client)
    deadline = None if settings.timeout_s is None else time.monotonic() + settings.timeout_s
    shown = ""
    while test.status in _STEPS:
        if test.status != shown:
            shown = test.status
            note(_STEPS[shown].format(project=test.project, node=test.node, copy=test.copy))
        if deadline is not None and time.monotonic() > deadline:
            what = f"timed out: the copy of {test.project} is still {test.status}"
            raise CommandError(TIMED_OUT, what, hint="the same command with a longer --timeout")
        time.sleep(POLL_S)
        test = refresh()
    _raise_failure(test)
    return test


def _raise_failure(test: VerificationView) -> None:
    if failure := test.failure:
        raise CommandError(FAILED, failure.what, failure.why, failure.hint)


def _raise_if_deleted(client: Client, copy: VerificationView) -> None:
    """Explain a broken command whose copy had to give way, or lost its node."""
    with contextlib.suppress(ClientError):
        _raise_failure(client.temporary_copy(copy.project, copy.id))


def _data_at(text: str) -> dict[str, str]:
    if COPY_SEPARATOR in text:
        return {"set_aside": text}
    wanted = parse_at(text, now())
    return {"snapshot": wanted} if isinstance(wanted, str) else {"at": wanted.isoformat()}


def _service_of(client: Client, name: str) -> tuple[str, str]:
    if names_group(name):
        job, group = find_group(client, name)
        return job.name, group
    project, task_id = job_of(client, name)
    if task_id is not None:
        return project, client.task(task_id).group
    groups = list(client.job(project).groups)
    if len(groups) > 1:
        hint = " or ".join(f"{project}/{group}" for group in groups)
        raise CommandError(USAGE, f"{project} has {len(groups)} services; name one", hint=hint)
    return project, groups[0]
