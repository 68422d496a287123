"""Helpers for unit/cli/jobs/test_cli_progress_output.py, which other tests use too."""

import msgspec

from cube.model.views.tasks import TaskView

TASK = TaskView(
    id="t0",
    name="j.g.0",
    job="j",
    group="g",
    slot=0,
    version=1,
    attempt=1,
    node_id="a",
    node_name="n1",
    state="running",
    desired="run",
    health=None,
    driver="process",
    image=None,
    handle="1",
    address="127.0.0.1",
    ports={},
    restarts=0,
    exit_code=None,
    oom_killed=False,
    reason="",
    message="",
    created_at=None,
    started_at=None,
    finished_at=None,
    history=(),
)


def task(slot: int, state: str = "running", message: str = "", desired: str = "run") -> TaskView:
    return msgspec.structs.replace(
        TASK,
        id=f"t{slot}",
        name=f"j.g.{slot}",
        slot=slot,
        state=state,
        message=message,
        desired=desired,
        node_name="n1" if state != "pending" else None,
    )
