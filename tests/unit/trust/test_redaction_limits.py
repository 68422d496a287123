"""Tests that redaction reveals no other secrets and takes a bounded share of the agent's time."""

from cube.model import commands as c
from cube.model.ids import TaskId
from cube.model.job import SecretRef
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.redaction import BURST_BYTES, BYTES_PER_S, HIDDEN
from cube.model.storage.stored_values import SECRET_BYTES_MAX, StoredKind
from tests.fakes.worker_world import World, in_world


def set_secret(world: World, name: str, value: bytes) -> None:
    data, fingerprint = world.values.seal(name, value)
    world.states.do(c.StoreVersion(StoredKind.SECRET, name, data, len(value), fingerprint))


def test_redaction_does_not_confirm_guesses_of_a_version_that_the_task_never_received() -> None:
    async def scenario(world: World) -> None:
        set_secret(world, "db", b"received")
        [task_id] = world.run(env={"PASSWORD": SecretRef("db")})
        set_secret(world, "db", b"rotated")
        assert world.values.hide(task_id, "received rotated", 0) == f"{HIDDEN} rotated"

    in_world(scenario)


def test_output_of_an_unknown_task_is_hidden_entirely_if_the_cluster_has_secrets() -> None:
    async def scenario(world: World) -> None:
        assert world.values.hide(TaskId("removed"), "a guess", 0) == "a guess"
        set_secret(world, "db", b"hunter2")
        assert world.values.hide(TaskId("removed"), "a guess", 0) == HIDDEN

    in_world(scenario)


def test_application_that_uses_up_its_redaction_budget_has_only_its_own_output_hidden() -> None:
    async def scenario(world: World) -> None:
        world.states.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop", "job=shop-2")))
        world.states.do(ChangeApp("shop", AppAction.GRANT, ("secret=large",)))
        set_secret(world, "large", b"x" * SECRET_BYTES_MAX)
        [first], [second], [other] = (
            world.run(job, env={"KEY": SecretRef("large")}) for job in ("shop", "shop-2", "bank")
        )
        hide = world.values.hide
        for _ in range(BURST_BYTES // SECRET_BYTES_MAX):
            assert hide(first, "refused", 0) == "refused"
        assert hide(second, "refused", 0) == HIDDEN
        assert hide(other, "refused", 0) == "refused"
        later_ms = 1000 * SECRET_BYTES_MAX // BYTES_PER_S
        assert hide(second, "refused", later_ms) == "refused"

    in_world(scenario)
