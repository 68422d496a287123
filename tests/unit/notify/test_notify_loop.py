"""Tests of what is sent and when, with the real rules, state machine and scheduler."""

import pytest

from cube.model import commands as c
from cube.model.findings import JobFailed
from cube.model.ids import TaskId
from cube.model.job import CronSpec, JobType, ReschedulePolicy
from cube.model.lifecycle import NodeStatus
from cube.model.notifications import ATTEMPTS_MAX, NOTICES_MAX, SendError, SendFailure
from cube.model.outcome import Rejected
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.storage.operations import VolumeSettings
from cube.notify.notify_loop import NotifyLoop
from cube.statemachine import snapshot
from tests.fakes.scheduler_cluster import one
from tests.fakes.sender import FakeSender
from tests.support.builders import group, job, job_spec
from tests.support.notify.loop import Rig

REFUSED = SendFailure(SendError.REJECTED, 500)


async def test_dead_node_causes_one_message_and_none_for_its_tasks() -> None:
    rig = Rig("ops")
    rig.world.submit(job_spec(web={"count": 3, "placement": {"max_per_node": 1}}))
    rig.world.roll()
    rig.world.down("n3")
    rig.world.settle()
    await rig.wait(1_000)
    assert rig.titles() == ["n3 is down"]
    rig.world.down("n3", NodeStatus.READY)
    rig.world.roll()
    await rig.wait(60)
    assert rig.titles() == ["n3 is down", "resolved: n3 is down"]


async def test_restored_copy_is_silent_but_a_cluster_with_paused_backups_is_not() -> None:
    rig = Rig("ops", "alive")
    rig.world.do(c.ChangeSettings(volumes=VolumeSettings(is_read_only=True, is_copy=True)))
    rig.world.down("n3")
    await rig.wait(200)
    assert not any(target.sent_at_ms for target in rig.world.state.notifications.targets.values())
    rig.world.do(c.ChangeSettings(volumes=VolumeSettings(is_read_only=True)))
    await rig.wait(200)
    assert all(target.sent_at_ms for target in rig.world.state.notifications.targets.values())


async def test_node_that_flaps_for_an_hour_causes_few_messages() -> None:
    rig = Rig("ops")
    for _ in range(60):
        rig.world.down("n3")
        await rig.wait(20)
        rig.world.down("n3", NodeStatus.READY)
        await rig.wait(40)
    await rig.wait(60)
    assert rig.titles() == ["n3 is down", "resolved: n3 is down"] * 2


async def test_new_leader_delivers_what_the_old_one_could_not_and_repeats_nothing() -> None:
    rig = Rig("ops", "mail")
    rig.sender.failures["mail"] = REFUSED
    rig.world.down("n3")
    await rig.wait(2)
    rig.world.down("n3", NodeStatus.READY)
    rig.world.state = snapshot.load(snapshot.dump(rig.world.state))
    rig.elect("n2")
    rig.sender.failures.clear()
    await rig.wait(60)
    assert rig.titles("ops") == rig.titles("mail") == ["n3 is down", "resolved: n3 is down"]


async def test_failing_target_is_retried_a_bounded_number_of_times() -> None:
    rig = Rig("ops")
    rig.sender.failures["ops"] = REFUSED
    rig.world.down("n3")
    await rig.wait(6_000)
    target = rig.world.state.notifications.targets["ops"]
    assert len(rig.sender.attempts) == ATTEMPTS_MAX
    assert (target.dropped, target.failure) == (1, REFUSED)


async def test_replaced_target_does_not_inherit_the_pause_between_retries() -> None:
    rig = Rig("ops")
    rig.sender.failures["ops"] = REFUSED
    rig.world.down("n3")
    await rig.wait(400)
    rig.world.do(c.RemoveNotifyTarget("ops"))
    rig.add("ops")
    rig.sender.failures.clear()
    await rig.wait(4)
    assert rig.titles() == ["n3 is down"]


async def test_one_survivor_reports_a_lost_quorum_but_not_an_election() -> None:
    rig = Rig("ops")
    rig.elect(None)
    await rig.wait(4)
    rig.elect("n2")
    await rig.wait(20)
    assert rig.titles() == []
    rig.elect(None)
    await rig.wait(100)
    rig.elect("n3")
    await rig.wait(20)
    assert rig.titles() == ["no quorum, as seen from n1", "resolved: no quorum, as seen from n1"]


async def test_node_that_was_cut_off_reports_its_lost_quorum_as_soon_as_it_is_back() -> None:
    rig = Rig("ops")
    rig.sender.failures["ops"] = REFUSED
    rig.elect(None)
    await rig.wait(200)
    rig.sender.failures.clear()
    rig.elect("n3")
    await rig.wait(20)
    assert rig.titles() == ["no quorum, as seen from n1", "resolved: no quorum, as seen from n1"]


async def test_node_that_was_announced_as_down_does_not_report_its_lost_quorum_too() -> None:
    rig = Rig("ops")
    cut_off = FakeSender()
    cut_off.failures["ops"] = REFUSED
    rig.loops[0] = NotifyLoop(rig.views[0], rig.find, cut_off, rig)
    rig.elect("n3")
    rig.views[0].leader = None
    rig.world.down("n1")
    await rig.wait(200)
    cut_off.failures.clear()
    rig.elect("n3")
    rig.world.down("n1", NodeStatus.READY)
    await rig.wait(20)
    assert rig.titles() == ["n1 is down", "resolved: n1 is down"]
    assert not cut_off.sent


async def test_heartbeat_is_sent_every_minute_but_only_with_a_quorum() -> None:
    rig = Rig("alive")
    before = rig.world.state.index
    await rig.wait(570)
    assert (len(rig.sender.attempts), rig.world.state.index) == (10, before + 1)
    rig.elect(None)
    await rig.wait(200)
    assert len(rig.sender.attempts) == 10


def test_state_keeps_a_bounded_number_of_notices_and_counts_the_lost_ones() -> None:
    rig = Rig("ops")
    for number in range(NOTICES_MAX + 3):
        rig.world.do(c.RecordFindings((JobFailed(f"job{number}").record(),)))
    known = rig.world.state.notifications
    assert (len(known.notices), known.targets["ops"].dropped) == (NOTICES_MAX, 3)


async def test_broken_preview_causes_no_message() -> None:
    rig = Rig("ops")
    rig.world.do(ChangeApp("pr", AppAction.GRANT, ("previews=pr-*.example.com", "allow=process")))
    rig.world.do(ChangeApp("pr", AppAction.ASSIGN, ("job=pr-1",)))
    for name in ("shop", "pr-1"):
        rig.world.submit(job_spec(name, web={"resources": {"memory": "999GiB"}}))
    rig.world.settle()
    await rig.wait(1_000)
    assert "shop" in str(rig.sender.sent) and "pr-1" not in str(rig.sender.sent)


@pytest.mark.parametrize("name", ["shop", "pr-1"])
@pytest.mark.parametrize("kind", ["cron job", "scheduled group", "one-off"])
async def test_failed_run_causes_a_message_only_if_production_scheduled_it(
    name: str, kind: str
) -> None:
    rig = Rig("ops")
    world = rig.world
    world.do(ChangeApp("pr", AppAction.GRANT, ("previews=pr-*.example.com", "allow=process")))
    world.do(ChangeApp("pr", AppAction.ASSIGN, ("job=pr-1",)))
    yearly = CronSpec("0 0 1 7 *")
    once = {"reschedule": ReschedulePolicy(attempts=1, delay_ms=100)}
    if kind == "cron job":
        world.submit(job(name, one(**once), type=JobType.CRON, cron=yearly))
        start: c.Body = c.TriggerJob(name)
    elif kind == "scheduled group":
        world.submit(job(name, one() | {"report": group(cron=yearly, count=0, **once)}))
        start = c.TriggerJob(name, group="report")
    else:
        world.submit(job(name, one()))
        task_id = TaskId("0ff")
        start = c.StartOneOff(
            job=name, group="g", slot=0, node_id=world.node("n1"), task_id=task_id
        )
    world.roll(60_000)
    services = set(world.state.tasks)
    assert not isinstance(world.do(start), Rejected)
    for _ in range(3):
        world.settle()
        for task in world.state.tasks.values():
            if task.live and task.id not in services:
                world.fail(task)
        await rig.wait(2)
    assert any(task.state == "failed" for task in world.state.tasks.values())
    await rig.wait(1_000)
    assert not isinstance(world.do(c.PurgeJob(name, 1, ())), Rejected)
    await rig.wait(1_000)
    assert bool(rig.titles()) == (name == "shop" and kind != "one-off")
