"""The findings about what nodes have learned from the database servers in their tasks."""

from collections.abc import Iterator

from msgspec.structs import replace

from cube.data.deploys.database_accounts import PASSWORD_PROBLEMS, manual_change, rotated_logins
from cube.model.cluster import ClusterState
from cube.model.findings import CollationsChanged, Finding, PasswordNotSet
from cube.model.job import GroupSpec
from cube.model.servers import PasswordStatus
from cube.model.storage.copy_names import is_test_copy
from cube.model.task import Task
from cube.postgres.core import collations

_MISMATCH = (
    "its image may sort text differently from the one that built its indexes, so queries may miss "
    "rows, and unique constraints may admit duplicates"
)


def server_findings(state: ClusterState) -> Iterator[Finding]:
    for job_id in state.volumes:
        job = state.jobs.get(job_id)
        if job is None or is_test_copy(job.name):
            continue
        tasks = state.tasks_of_job(job_id)
        reporters = {task.group for task in tasks if task.stale_collations or task.password}
        for task in tasks:
            if task.group in reporters and task.live and (group := state.group_of(task)):
                yield from _of_password(state, task, group)
                if kinds := collations.stale_collations(state, task):
                    remedy = f"cube exec {task.name} -- {collations.remedy(group, kinds)}"
                    yield CollationsChanged(task.job, task.name, remedy, detail=_MISMATCH)


def _of_password(state: ClusterState, task: Task, group: GroupSpec) -> Iterator[Finding]:
    if task.password is None or not (why := PASSWORD_PROBLEMS.get(task.password)):
        return
    if task.password is PasswordStatus.IN_USE:
        detail = f"{why}; give them the new one, and deploy again"
        yield PasswordNotSet(task.job, task.name, f"cube why {task.job}", detail=detail)
        return
    for login in rotated_logins(state, task)[:1]:
        account = replace(login.account, user="USER")  # viewers may not read variables
        command, statement = manual_change(group, account, account)
        detail = f"{why}; set it manually, with the database's user for USER"
        detail += statement and f", by entering {statement}"
        yield PasswordNotSet(
            task.job, task.name, f"cube exec {task.name} -- {command}", detail=detail
        )
