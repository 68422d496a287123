"""Injected bugs that each break one of the rules in cube.postgres.core.commits.

They are the nine broken variants of the model with which the rules were designed.
"""

import asyncio
import contextlib
from typing import Any

import pytest
from msgspec.structs import replace

from cube.data.protection import failovers
from cube.data.protection.failovers import usable_copy
from cube.model.errors import VolumeFailed
from cube.model.storage.requests import OperationKind
from cube.model.storage.state import Storage
from cube.model.storage.streams import StreamStep
from cube.postgres import primary_loop
from cube.postgres.core import commits
from cube.postgres.target_loop import TargetLoop
from cube.scheduler import failovers as failover_decisions
from cube.statemachine.handlers import failovers as failover_handlers
from cube.statemachine.handlers import streams, volume_operations
from tests.simulation.postgres_servers import FakePrimary


def trust_the_reload(patch: pytest.MonkeyPatch) -> None:
    """Assume that commits wait as soon as the standby is listed as synchronous."""

    async def checkpoint(_primary: Any) -> None: ...

    patch.setattr(FakePrimary, "checkpoint", checkpoint)


def skip_catching_up(patch: pytest.MonkeyPatch) -> None:
    """Claim that a standby is in sync before it has the commits that did not wait for it."""
    join = commits.Gate._join
    patch.setattr(
        commits.Gate,
        "_join",
        lambda gate, seen, **options: join(gate, seen._replace(position=-1), **options),
    )


def release_before_the_commit(patch: pytest.MonkeyPatch) -> None:
    """Stop waiting for the standby, whether or not the log has accepted that."""
    release = primary_loop._Watch._release

    async def clear_and_release(watch: Any, **options: bool) -> bool:
        await watch.primary.wait_for("")
        return await release(watch, **options)

    patch.setattr(primary_loop._Watch, "_release", clear_and_release)


def release_on_a_read(patch: pytest.MonkeyPatch) -> None:
    """Stop waiting without a proposal if the state already says that the standby is not in sync."""
    release = primary_loop._Watch._release

    async def read_or_release(watch: Any, **options: bool) -> bool:
        is_out = watch._standby is not None and not watch._standby.in_sync
        return is_out or await release(watch, **options)

    patch.setattr(primary_loop._Watch, "_release", read_or_release)


def release_when_the_record_is_gone(patch: pytest.MonkeyPatch) -> None:
    """Stop waiting once the standby's record is gone, although a failover may have removed it."""
    run = primary_loop._Watch.run

    async def run_and_clear(watch: Any) -> None:
        try:
            await run(watch)
        finally:
            if watch._standby is None:
                with contextlib.suppress(VolumeFailed):
                    await watch.primary.wait_for("")

    patch.setattr(primary_loop._Watch, "run", run_and_clear)


def no_round_numbers(patch: pytest.MonkeyPatch) -> None:
    """Accept a delayed claim that the standby is in sync."""
    after = streams._after

    def accept_any(draft: Any, standby: Any, stream: Any, body: Any) -> Any:
        if body.step is StreamStep.IN_SYNC:
            body = replace(body, number=standby.round + 1)
        return after(draft, standby, stream, body)

    patch.setattr(streams, "_after", accept_any)


def accept_records_during_a_failover(patch: pytest.MonkeyPatch) -> None:
    """Accept a release after the fence, and remove the two further defences that the model lacks.

    Each of them alone prevents the loss. The failover's last step checks again that the copy is in
    sync. And a home learns of its release from the log, where it first reads that its task is lost,
    so it stops watching the database before it can clear the setting.
    """
    change, release = streams.change, primary_loop._Watch._release
    promotion_of, swap_failure = Storage.promotion_of, volume_operations._switchover_failure

    def change_at_any_time(draft: Any, body: Any) -> Any:
        with patch.context() as briefly:
            briefly.setattr(Storage, "promotion_of", swap_of)
            return change(draft, body)

    def swap_of(*args: Any) -> Any:
        found = promotion_of(*args)
        return found if found and found.request.kind is OperationKind.MOVE else None

    def check_only_swaps(state: Any, operation: Any, body: Any) -> Any:
        is_move = operation.request.kind is OperationKind.MOVE
        return swap_failure(state, operation, body) if is_move else None

    async def release_to_the_end(watch: Any, **options: bool) -> bool:
        proposal = asyncio.create_task(release(watch, **options))
        try:
            return await asyncio.shield(proposal)
        except asyncio.CancelledError:
            if await proposal:
                with contextlib.suppress(VolumeFailed):
                    await watch.primary.wait_for("")
            raise

    patch.setattr(streams, "change", change_at_any_time)
    patch.setattr(volume_operations, "_switchover_failure", check_only_swaps)
    patch.setattr(primary_loop._Watch, "_release", release_to_the_end)


def refill_on_a_read(patch: pytest.MonkeyPatch) -> None:
    """Overwrite a copy without a proposal if the state already says that it is not in sync."""
    give_up = TargetLoop._give_up_copy

    async def read_or_give_up(loop: Any, standby: Any) -> Any:
        is_out = standby.has_own_copy and not standby.in_sync
        return standby.stream.fills if is_out else await give_up(loop, standby)

    patch.setattr(TargetLoop, "_give_up_copy", read_or_give_up)


def promote_a_stale_copy(patch: pytest.MonkeyPatch) -> None:
    """Fail over automatically to a standby that is not in sync."""

    def any_copy(*args: Any) -> Any:
        return (copy := usable_copy(*args)) and replace(copy, in_sync=True)

    for module in (failovers, failover_decisions, failover_handlers):
        patch.setattr(module, "usable_copy", any_copy)
    patch.setattr(volume_operations, "_switchover_failure", lambda *_: None)


PLANTED_IN_POSTGRES = (
    trust_the_reload,
    skip_catching_up,
    release_before_the_commit,
    release_on_a_read,
    release_when_the_record_is_gone,
    no_round_numbers,
    accept_records_during_a_failover,
    refill_on_a_read,
    promote_a_stale_copy,
)
