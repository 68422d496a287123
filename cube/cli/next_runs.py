"""Say when a cron job, or a group that has a schedule, runs next."""

from cube.cli.output import note, until
from cube.model.views.jobs import JobView


def next_run(job: JobView, group: str = "") -> str:
    """Return a message that says when the next run is due and suggests a command."""
    if job.status in ("stopped", "stopping"):
        return f"{job.name} is stopped, so no runs are scheduled. next: cube start {job.name}"
    name = f"{job.name}/{group}" if group else job.name
    due_at = job.schedules[group] if group else job.next_run_at
    if due_at is None:
        return f"{name} has no scheduled runs. next: cube job trigger {name}"
    at = due_at[:16].replace("T", " ")
    return (
        f"the next run of {name} is due in {until(due_at)}, at {at} UTC. "
        f"next: cube job trigger {name}   cube logs {name}"
    )


def note_schedules(job: JobView) -> None:
    """Say when each of the job's groups that has a schedule runs next."""
    for group in sorted(job.schedules):
        note(next_run(job, group))
