"""Tests that a job cannot stall, silence or abuse the notifications."""

import pytest

from cube.api.attention import findings
from cube.api.slots import SlotsOfJobs
from cube.model.cluster import ClusterState
from cube.model.diagnostics.explain import Explanation
from cube.model.finding_records import FindingCode, FindingRecord
from cube.model.findings import TasksUnplaced
from cube.model.notifications import OPEN_MAX, Notice
from cube.model.security.apps import AppAction, ChangeApp
from cube.notify.core.messages import compose
from cube.scheduler.why.explain import explain
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import job_spec
from tests.support.notify.loop import Rig

TOO_BIG = {"resources": {"memory": "900GiB"}}


@pytest.mark.parametrize("kind", ["service", "batch"])
def test_empty_slots_of_a_huge_job_are_counted_without_listing_them(kind: str) -> None:
    world, slots = Cluster("n1"), SlotsOfJobs()
    world.submit(job_spec("shop", kind, web={"count": 99_998, **TOO_BIG}, db={"count": 2}))
    world.settle()
    explained: list[Explanation] = []

    def watched(state: ClusterState, job: str) -> list[Explanation]:
        explained.extend(explain(state, world.now_ms, job))
        return explained

    found, *hidden = findings(world.state, world.now_ms, {}, slots, watched)
    assert all(finding.is_hidden for finding in hidden)
    assert isinstance(found, TasksUnplaced)
    assert (found.task, found.count) == ("", 99_998)
    assert "not enough memory" in found.detail
    assert sum(len(one.slots) for one in explained) < 100
    job = world.state.job_named("shop")
    assert job is not None and slots.known(world.state, job) is None


async def flooded(app: str) -> Rig:
    """Return a cluster in which more jobs have a problem than can be announced."""
    rig = Rig("ops")
    names = [f"a-{number}" for number in range(OPEN_MAX)]
    if app:
        rig.world.do(ChangeApp(app, AppAction.ASSIGN, tuple(f"job={name}" for name in names)))
        rig.world.do(ChangeApp(app, AppAction.GRANT, ("allow=process",)))
    for name in names:
        rig.world.submit(job_spec(name, web={**TOO_BIG}))
    await rig.wait(60)
    rig.world.now_ms += 3_600_000
    return rig


@pytest.mark.parametrize("app", ["", "a"])
async def test_dead_node_is_reported_however_many_jobs_have_problems(app: str) -> None:
    rig = await flooded(app)
    rig.world.down("n3")
    await rig.wait(2)
    assert rig.titles()[-1] == "n3 is down"


async def test_application_cannot_silence_the_problems_of_other_jobs() -> None:
    rig = await flooded("a")
    rig.world.submit(job_spec("shop", web={**TOO_BIG}))
    await rig.wait(40)
    assert rig.titles()[-1] == "shop.web.0 cannot be placed"


@pytest.mark.parametrize("code", [FindingCode.TASKS_UNHEALTHY, FindingCode.WARNING])
@pytest.mark.parametrize(
    "markup", ["@everyone", "<@123>", "<!channel>", "<https://evil.test|b>", "](https://evil.test)"]
)
def test_quoted_text_cannot_mention_people_or_disguise_a_link(
    code: FindingCode, markup: str
) -> None:
    finding = FindingRecord(code, "shop", "shop.web.0", 1, f"[a{markup} web@sha256:ab")
    message = compose("prod", [Notice(1, 0, (finding,), ())])
    assert markup not in message.title + message.body
    assert "web@sha256:ab" in message.body
