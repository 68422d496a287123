"""Remove the tasks of deleted jobs, cron runs and one-offs."""

import msgspec

from cube.model.cluster import Job
from cube.model.ids import JobId
from cube.model.lifecycle import Desired, further
from cube.model.reasons import StopReason
from cube.statemachine.draft import Draft


def forget_run(draft: Draft, job_id: JobId) -> None:
    """Delete the run. Its task records remain until their nodes confirm the removal."""
    child = draft.job(job_id)
    if child is not None:
        draft.put_job(msgspec.structs.replace(child, deleted=True, stopped=True), "")
        remove_tasks(draft, child)


def remove_tasks(draft: Draft, job: Job) -> None:
    """Mark a deleted job's tasks for removal, and drop those that their nodes have released."""
    for task in draft.tasks_of_job(job.id):
        if task.released:
            draft.drop_task(task)
        else:
            draft.put_task(
                msgspec.structs.replace(
                    task,
                    desired=further(task.desired, Desired.REMOVE),
                    desired_reason=StopReason.JOB_DELETED,
                ),
                "desired",
            )
    draft.drop_job_if_over(job.id)
