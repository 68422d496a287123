"""Tests for stored secrets and configs: versions, use by jobs and the rollouts they trigger."""

from typing import Any

import pytest
from msgspec import structs

from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.deployment import DeploymentStatus, DeploymentStep
from cube.model.events import ConfigEvent, SecretEvent
from cube.model.job import (
    CronSpec,
    DockerOptions,
    JobSpec,
    JobType,
    MountSpec,
    MountType,
    SecretRef,
)
from cube.model.outcome import Done, JobAccepted, Outcome, Rejected, RejectReason, StoredAccepted
from cube.model.storage.stored_values import (
    NAMES_MAX,
    SEALED_BYTES_MAX,
    SECRET_BYTES_MAX,
    STORE_BYTES_MAX,
    VERSIONS_KEPT,
    StoredKind,
)
from cube.statemachine.handlers import stored as stored_machine
from cube.statemachine.snapshot import dump, load
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations

SECRET, CONFIG = StoredKind.SECRET, StoredKind.CONFIG


def put(machine: Machine, value: str, name: str = "db", **changes: Any) -> Outcome:
    """Store a secret with a fake envelope and fingerprint."""
    fields: dict[str, Any] = {
        "data": b"sealed:" + value.encode(),
        "size_bytes": len(value),
        "fingerprint": value.encode().rjust(32, b"."),
    }
    return machine.do(c.StoreVersion(SECRET, name, **(fields | changes)))


def put_config(machine: Machine, value: bytes, name: str = "conf", **changes: Any) -> Outcome:
    return machine.do(c.StoreVersion(CONFIG, name, value, len(value), **changes))


def job_using_secret(name: str = "web", *, other: str = "60", **changes: Any) -> JobSpec:
    """Return a job whose group `g` uses the secret db and whose group `plain` uses none."""
    groups = {
        "g": group(env={"P": SecretRef("db")}, command=("sleep", other)),
        "plain": group(),
    }
    return job(name, groups, **changes)


def job_of(machine: Machine, name: str = "web") -> Job:
    found = machine.state.job_named(name)
    assert found is not None
    return found


def assert_rejected(outcome: Outcome, reason: RejectReason, *words: str) -> None:
    assert isinstance(outcome, Rejected), outcome
    assert outcome.reason is reason
    for word in words:
        assert word in outcome.message, outcome.message


def succeed(machine: Machine, name: str = "web") -> None:
    """Mark the newest deployment as successful, which makes it a rollback target."""
    step = DeploymentStep(
        job_of(machine, name).id, job_of(machine, name).version, DeploymentStatus.SUCCESSFUL
    )
    machine.do(c.ApplyPlan(machine.term, f"ok-{machine.state.index}", deployments=(step,)))


def fail(machine: Machine, name: str = "web") -> None:
    step = DeploymentStep(
        job_of(machine, name).id,
        job_of(machine, name).version,
        DeploymentStatus.FAILED,
        "it broke",
        roll_back=True,
    )
    machine.do(c.ApplyPlan(machine.term, f"bad-{machine.state.index}", deployments=(step,)))


# Storing secrets and configs


def test_secret_version_increases_only_when_the_value_changes() -> None:
    machine = Machine()
    assert put(machine, "one") == StoredAccepted(SECRET, "db", 1, True)
    assert machine.steps[-1].events == (SecretEvent("db", "set", 1),)
    assert put(machine, "one", data=b"sealed anew") == StoredAccepted(SECRET, "db", 1, False)
    assert put(machine, "two") == StoredAccepted(SECRET, "db", 2, True)
    stored = machine.state.stored["secret/db"]
    assert [entry.version for entry in stored.versions] == [1, 2]
    assert (stored.newest.size_bytes, stored.newest.actor) == (3, "test")


def test_config_and_secret_with_the_same_name_are_independent() -> None:
    machine = Machine()
    _ = put(machine, "one", "x"), put_config(machine, b"text", "x")
    assert machine.steps[-1].events == (ConfigEvent("x", "set", 1),)
    assert put_config(machine, b"text", "x") == StoredAccepted(CONFIG, "x", 1, False)
    assert sorted(machine.state.stored) == ["config/x", "secret/x"]
    assert machine.do(c.RemoveStored(SECRET, "x")) == Done()
    assert sorted(machine.state.stored) == ["config/x"]


def test_secrets_and_configs_survive_a_snapshot_round_trip() -> None:
    machine = Machine()
    _ = put(machine, "one"), put_config(machine, b"\x00\xff"), machine.submit(job_using_secret())
    restored = load(dump(machine.state))
    assert (dict(restored.stored), dict(restored.jobs)) == (
        dict(machine.state.stored), dict(machine.state.jobs),
    )  # fmt: skip
    assert dump(restored) == dump(machine.state)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"name": "a/b"}, "letters, digits"),
        ({"name": ""}, "letters, digits"),
        ({"name": "x" * 129}, "letters, digits"),
        ({"size_bytes": SECRET_BYTES_MAX + 1}, "at most 65536 bytes"),
        ({"size_bytes": -1}, "at most 65536 bytes"),
        ({"data": b"x" * (SEALED_BYTES_MAX + 1)}, "not sealed"),
        ({"data": b"one"}, "not sealed"),
        ({"fingerprint": b""}, "fingerprint"),
    ],
)
def test_invalid_secret_is_rejected(changes: dict[str, Any], words: str) -> None:
    machine = Machine()
    assert_rejected(put(machine, "one", **changes), RejectReason.INVALID, words)
    assert not machine.state.stored


def test_config_with_a_fingerprint_or_wrong_size_is_rejected() -> None:
    machine = Machine()
    assert_rejected(put_config(machine, b"x", fingerprint=b"." * 32), RejectReason.INVALID)
    assert_rejected(
        machine.do(c.StoreVersion(CONFIG, "x", b"abc", 2)), RejectReason.INVALID, "size"
    )


def test_storing_a_secret_checks_the_expected_version() -> None:
    machine = Machine()
    assert_rejected(
        put(machine, "one", expected_version=1), RejectReason.CONFLICT, "does not exist"
    )
    assert isinstance(put(machine, "one", expected_version=0), StoredAccepted)
    assert_rejected(
        put(machine, "two", expected_version=0), RejectReason.CONFLICT, "is at version 1"
    )
    assert isinstance(put(machine, "two", expected_version=1), StoredAccepted)
    assert_rejected(
        put(machine, "3", expected_version=1), RejectReason.CONFLICT, "version 2, not 1"
    )


def test_number_and_total_size_of_stored_values_are_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert (NAMES_MAX, STORE_BYTES_MAX) == (1_000, 16 << 20)
    monkeypatch.setattr(stored_machine, "NAMES_MAX", 2)
    monkeypatch.setattr(stored_machine, "STORE_BYTES_MAX", 10)
    machine = Machine()
    _ = put(machine, "1234", "a"), put(machine, "1", "b")
    assert_rejected(put(machine, "1", "c"), RejectReason.LIMIT, "2 secrets")
    # The limit on the number of names applies to secrets and configs separately.
    assert isinstance(put_config(machine, b"12345"), StoredAccepted)
    assert_rejected(put(machine, "2", "a"), RejectReason.LIMIT, "11 bytes", "the limit is 10")
    assert machine.do(c.RemoveStored(SECRET, "b")) == Done()
    assert isinstance(put(machine, "2", "a"), StoredAccepted)


def test_old_secret_versions_are_pruned_unless_a_job_uses_them() -> None:
    machine = Machine()
    _ = put(machine, "1"), machine.submit(job_using_secret()), machine.do(c.StopJob("web"))
    for number in range(2, 10):
        _ = put(machine, str(number))
    versions = [entry.version for entry in machine.state.stored["secret/db"].versions]
    assert versions == [1, *range(10 - VERSIONS_KEPT, 10)]
    assert violations(machine.state) == []


# Jobs that use secrets and configs


def test_job_with_missing_secrets_or_configs_is_rejected_with_a_list_of_them() -> None:
    mounts = (MountSpec(MountType.CONFIG, "c", "conf"), MountSpec(MountType.SECRET, "s", "tls"))
    spec = job(
        "web", {"g": group(env={"P": SecretRef("db")}, mounts=mounts,
                           docker=DockerOptions(registry_secret="login"))}
    )  # fmt: skip
    machine = Machine()
    outcome = machine.submit(spec)
    assert_rejected(
        outcome,
        RejectReason.REFUSED,
        "no config conf, no secret db, no secret login, no secret tls",
        "`cube config set conf`",
    )
    _ = put_config(machine, b"x"), put(machine, "1"), put(machine, "2", "tls")
    assert_rejected(
        machine.submit(spec), RejectReason.REFUSED, "no secret login", "cube secret set login"
    )
    _ = put(machine, "user:pw", "login")
    assert isinstance(machine.submit(spec), JobAccepted)
    assert job_of(machine).versions[-1].uses == {
        "config/conf": 1, "secret/db": 1, "secret/login": 0, "secret/tls": 1,
    }  # fmt: skip


def test_new_secret_version_triggers_a_rollout_of_every_running_service_that_uses_it() -> None:
    machine = Machine("n1")
    _ = put(machine, "1"), put(machine, "1", "other")
    _ = (
        machine.submit(job_using_secret("b")),
        machine.submit(job_using_secret("a")),
        machine.submit(job("c")),
    )
    _ = machine.submit(job_using_secret("stopped")), machine.do(c.StopJob("stopped"))
    _ = machine.submit(job_using_secret("batch", type=JobType.BATCH))
    assert put(machine, "2") == StoredAccepted(SECRET, "db", 2, True, ("a", "b"), 2)
    newest = job_of(machine, "a").versions[-1]
    assert (newest.version, newest.uses) == (2, {"secret/db": 2})
    assert newest.reason == "secret db is at version 2"
    deployment = job_of(machine, "a").deployment
    assert deployment is not None
    assert (deployment.status, deployment.cause) == (DeploymentStatus.RUNNING, newest.reason)
    for untouched in ("c", "stopped", "batch"):
        assert job_of(machine, untouched).version == 1
    assert isinstance(put(machine, "2", "other"), StoredAccepted)
    assert job_of(machine, "a").version == 2
    assert violations(machine.state) == []


def test_job_excluded_from_the_rollout_of_a_secret_gets_the_new_value_only_when_resubmitted() -> (
    None
):
    machine = Machine("n1")
    _ = (
        put(machine, "1"),
        machine.submit(job_using_secret("a")),
        machine.submit(job_using_secret("b")),
    )
    assert put(machine, "2", except_job="a") == StoredAccepted(SECRET, "db", 2, True, ("b",), 1)
    assert job_of(machine, "a").version == 1
    _ = machine.submit(job_using_secret("a"))
    assert (job_of(machine, "a").version, job_of(machine, "a").versions[-1].uses) == (
        2, {"secret/db": 2},
    )  # fmt: skip
    assert violations(machine.state) == []


def test_new_secret_version_keeps_the_pinned_image_digest() -> None:
    machine = Machine()
    _ = put(machine, "1"), machine.submit(job_using_secret())
    old = job_of(machine)
    digests = {"image:latest": "sha256:" + "a" * 64}
    old = structs.replace(old, versions=(structs.replace(old.versions[0], digests=digests),))
    again = Machine(state=structs.replace(machine.state, jobs=machine.state.jobs.set(old.id, old)))
    _ = put(again, "2")
    assert job_of(again).version == 2
    assert job_of(again).versions[-1].digests == digests


def test_new_secret_version_replaces_only_groups_that_use_it() -> None:
    machine = Machine()
    _ = put(machine, "1"), machine.submit(job_using_secret()), put(machine, "2")
    assert not job_of(machine).same_container("g", 1, 2)
    assert job_of(machine).same_container("plain", 1, 2)


def test_changing_a_registry_login_secret_does_not_redeploy_the_jobs_that_use_it() -> None:
    machine = Machine()
    _ = put(machine, "1", "login")
    docker = DockerOptions(registry_secret="login")
    _ = machine.submit(job("web", {"g": group(docker=docker)}))
    assert put(machine, "2", "login") == StoredAccepted(SECRET, "login", 2, True)
    assert job_of(machine).version == 1
    assert_rejected(
        machine.do(c.RemoveStored(SECRET, "login")), RejectReason.REFUSED, "used by web"
    )


def test_failed_rollout_of_a_new_secret_rolls_back_to_the_old_value() -> None:
    machine = Machine()
    _ = put(machine, "good"), machine.submit(job_using_secret())
    succeed(machine)
    _ = put(machine, "bad")
    fail(machine)
    versions = job_of(machine).versions
    assert [entry.uses["secret/db"] for entry in versions] == [1, 2, 1]
    assert job_of(machine).same_container("g", 1, 3)
    # Scaling and restarting keep the old value. Only resubmitting the job picks up the newest
    # value.
    _ = machine.do(c.ScaleJob("web", {"g": 2})), machine.do(c.RestartJob("web"))
    assert job_of(machine).versions[-1].uses == {"secret/db": 1}
    outcome = machine.submit(job_of(machine).spec)
    assert isinstance(outcome, JobAccepted) and outcome.changed
    assert job_of(machine).versions[-1].uses == {"secret/db": 2}
    outcome = machine.submit(job_of(machine).spec)
    assert isinstance(outcome, JobAccepted) and not outcome.changed


def test_job_rollback_restores_the_old_secret_version_or_fails_if_the_secret_was_removed() -> None:
    machine = Machine()
    _ = put(machine, "1"), machine.submit(job_using_secret()), put(machine, "2")
    assert isinstance(machine.do(c.RollBackJob("web", 1)), JobAccepted)
    assert job_of(machine).versions[-1].uses == {"secret/db": 1}
    _ = machine.submit(job("web"))
    succeed(machine)
    assert machine.do(c.RemoveStored(SECRET, "db")) == Done()
    assert_rejected(
        machine.do(c.RollBackJob("web", 2)),
        RejectReason.REFUSED,
        "web v2 uses version 2 of secret db, which has been removed",
    )
    # A new secret with the same name does not satisfy references to the removed one.
    assert put(machine, "new") == StoredAccepted(SECRET, "db", 3, True)
    assert_rejected(
        machine.do(c.RollBackJob("web", 2)), RejectReason.REFUSED, "which has been removed"
    )


def test_starting_a_stopped_job_picks_up_the_newest_secret_version() -> None:
    machine = Machine()
    _ = (
        put(machine, "1"),
        machine.submit(job_using_secret()),
        machine.do(c.StopJob("web")),
        put(machine, "2"),
    )
    assert machine.do(c.StartJob("web")) == Done()
    assert (job_of(machine).version, job_of(machine).stopped) == (2, False)
    assert job_of(machine).versions[-1].uses == {"secret/db": 2}


def test_each_cron_run_uses_the_secret_version_current_at_its_start() -> None:
    machine = Machine()
    _ = put(machine, "1")
    _ = machine.submit(job_using_secret("web", type=JobType.CRON, cron=CronSpec("0 0 * * *")))
    assert job_of(machine).versions[-1].uses == {"secret/db": 0}
    _ = machine.do(c.TriggerJob("web"))
    assert put(machine, "2") == StoredAccepted(SECRET, "db", 2, True)
    assert job_of(machine).version == 1
    cron = job_of(machine).cron
    assert cron is not None
    run = machine.state.jobs[cron.runs[-1].job_id]
    assert run.versions[-1].uses == {"secret/db": 1}


# Removing secrets and configs


def test_secret_used_by_a_job_cannot_be_removed() -> None:
    machine = Machine("n1")
    assert_rejected(
        machine.do(c.RemoveStored(SECRET, "db")), RejectReason.NOT_FOUND, "no secret db"
    )
    _ = put(machine, "1")
    for name in "gfedcba":
        _ = machine.submit(job_using_secret(name))
    assert_rejected(
        machine.do(c.RemoveStored(SECRET, "db")),
        RejectReason.REFUSED,
        "used by a, b, c, d, e and 2 more",
        "first",
    )
    for name in "bcdefg":
        _ = machine.do(c.DeleteJob(name))
    _ = machine.do(c.StopJob("a"))
    assert_rejected(machine.do(c.RemoveStored(SECRET, "db")), RejectReason.REFUSED, "used by a;")
    _ = machine.do(c.DeleteJob("a"))
    assert machine.do(c.RemoveStored(SECRET, "db")) == Done()
    assert machine.steps[-1].events == (SecretEvent("db", "removed", 1),)


def test_secret_used_by_a_task_or_rollback_target_cannot_be_removed() -> None:
    machine = Machine("n1")
    _ = (
        put(machine, "1"),
        machine.submit(job_using_secret()),
        machine.place("web", "g", (0, "n1", ())),
    )
    _ = machine.submit(job("web", {"g": group()}))
    assert_rejected(machine.do(c.RemoveStored(SECRET, "db")), RejectReason.REFUSED, "used by web")
    task = next(iter(machine.state.tasks.values()))
    _ = machine.report(task.id, "failed", released=True)
    assert machine.do(c.RemoveStored(SECRET, "db")) == Done()

    machine = Machine()
    _ = put(machine, "1"), machine.submit(job_using_secret())
    succeed(machine)
    _ = machine.submit(job("web", {"g": group()}))
    assert_rejected(machine.do(c.RemoveStored(SECRET, "db")), RejectReason.REFUSED, "used by web")
    succeed(machine)
    assert machine.do(c.RemoveStored(SECRET, "db")) == Done()


def test_number_of_jobs_using_one_secret_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_machine, "JOBS_MAX_EACH", 2)
    machine = Machine()
    _ = (
        put(machine, "1"),
        machine.submit(job_using_secret("a")),
        machine.submit(job_using_secret("b")),
    )
    assert_rejected(
        machine.submit(job_using_secret("c")),
        RejectReason.LIMIT,
        "secret db is already used by 2 jobs",
    )
    assert isinstance(machine.submit(job_using_secret("b", other="61")), JobAccepted)


def test_repr_does_not_reveal_secret_values() -> None:
    machine = Machine()
    body = c.StoreVersion(SECRET, "db", b"sealed:canary", 6, b"f" * 32)
    _ = machine.do(body)
    assert "canary" not in repr(body) + repr(machine.state.stored["secret/db"])


def test_job_submitted_before_secrets_were_supported_resolves_its_secrets_when_resubmitted() -> (
    None
):
    machine = Machine()
    _ = put(machine, "1"), machine.submit(job_using_secret())
    old = job_of(machine)
    old = structs.replace(old, versions=(structs.replace(old.versions[0], uses={}),))
    again = Machine(state=structs.replace(machine.state, jobs=machine.state.jobs.set(old.id, old)))
    outcome = again.submit(job_using_secret())
    assert isinstance(outcome, JobAccepted)
    assert outcome.changed
    assert job_of(again).versions[-1].uses == {"secret/db": 1}
