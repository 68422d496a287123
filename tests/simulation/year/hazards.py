"""Short runs in which an automatic failover would do harm, as run by `simulate --hazards`.

The year's random faults rarely leave only one condition of `failover_outlook` between a dead host
and the loss of data. Each hazard here sets up such a situation on the year's project, and requires
that no failover even starts. The seeds take the hazards in turn.
"""

import asyncio
import contextlib
import dataclasses
import functools
import random
from collections.abc import Callable, Iterator

import pytest

from cube.model.storage.operations import OperationStep, VolumeOperation
from cube.model.storage.requests import StartFailover
from tests.simulation import volumes
from tests.simulation.failover_faults import Fault, HostFaults
from tests.simulation.scenario import RunResult, form
from tests.simulation.year.planted import failover_hangs
from tests.simulation.year.project import MAX_LOSS_S, Project
from tests.simulation.year.scenario import CHANGE_S, COMEBACK_S, Year, play_story

WATCH_S = COMEBACK_S + 10  # a failover that is going to start has done so by then
LOSSES_MAX = 6  # the guide: at most six automatic failovers an hour lose writes
# Cube ends a project's leases when it cannot fail over, which would hide the other conditions.
LEASED = Project(has_own_leases=True)


class Hazards(Year):
    """A run of one hazard. Each method that is listed in HAZARDS is one."""

    async def live(self, rng: random.Random, _months: int) -> None:
        hazard = HAZARDS[self._cluster.seed % len(HAZARDS)]
        self._rng = self._team.rng = rng
        self._ledger.event = hazard.__name__.replace("_", " ")
        self._cluster.counts[f"hazard: {self._ledger.event}"] += 1
        await form(self._cluster)
        await hazard(self)

    async def database_has_committed_without_its_standby(self) -> None:
        home = await self._begin(dataclasses.replace(LEASED, has_dumps=True))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self._world, "primary_for", lambda *_: None)
            await self._until_exposed("tables", 1.0)
            await self._hold_still(home, "tables")
        await self._recover()

    async def copy_is_too_old(self) -> None:
        home = await self._begin(LEASED)
        with self._without_rounds(home):
            await self._until_exposed("uploads", MAX_LOSS_S + self._rng.uniform(5, 30))
            await self._hold_still(home, "uploads")
        await self._recover()

    async def there_is_no_copy_yet(self) -> None:
        home = await self._begin(Project(has_line=False))
        with self._without_rounds(home):
            await self._team.add_the_line(await self._observer.deployed())
            await self._hold_still(self._home(), "uploads")
        await self._recover()

    async def host_shut_down_without_a_last_copy(self) -> None:
        home = await self._begin(Project())
        with self._without_rounds(home):
            await self._until_exposed("uploads", 3.0)
            await self._team.prepare_for_shutdown(home)
            await self._hold_still(home, "uploads")
        await self._recover()

    async def tasks_run_on_without_a_lease(self) -> None:
        home = await self._begin(Project())
        others = sorted(self._cluster.hosts.keys() - {home})
        for name in others:  # no host could take over, so the leases end
            await self._team.cube(f"node cordon {name}")
        await asyncio.sleep(self._rng.uniform(3, 10))
        self._team.afterwards += [f"node uncordon {name}" for name in others]
        await asyncio.gather(
            self._hold_still(home, "uploads", HostFaults.partition_of_host),
            self._finish_event_later(),
        )
        await self._recover()

    async def team_wants_to_be_asked(self) -> None:
        await self._begin(dataclasses.replace(LEASED, is_manual=True))
        await self._hold_still(self._home("tables"), "tables")

    async def team_has_cancelled_the_failover(self) -> None:
        home = await self._begin(Project())
        with self._faults.inject(HostFaults.host_killed, home):
            started = asyncio.Event()
            with self._on_failover("uploads", started.set), pytest.MonkeyPatch.context() as patch:
                failover_hangs(patch)  # or it would be over before anybody could type
                await started.wait()
                await self._team.cube("volume cancel shop_uploads")
            await self._hold_still(home, "uploads")

    async def hosts_keep_dying(self) -> None:
        await self._begin(Project())
        for _ in range(LOSSES_MAX):
            await self._until_protected()
            home = self._home()
            with self._faults.inject(HostFaults.host_killed, home):
                await self._require(
                    functools.partial(self._is_on, home), COMEBACK_S, "nothing fails over"
                )
        await asyncio.sleep(CHANGE_S)  # the standbys are ready again
        await self._hold_still(self._home(), "uploads")

    async def host_has_been_removed(self) -> None:
        self._cluster.start(self._cluster.add_host())  # three remain
        home = await self._begin(Project())
        with self._without_rounds(home):
            await self._until_exposed("uploads", MAX_LOSS_S + 5)
            await self._hold_still(home, "uploads")
            self._replace(home)
            await self._team.finish_event()
            await self._hold_still(home, "uploads")

    async def _begin(self, project: Project) -> str:
        """Deploy the project, wait until its standbys are ready, and return the uploads' host."""
        await self._team.set_up(project)
        await asyncio.sleep(self._rng.uniform(30, 40))
        if project.has_line and not project.is_manual:
            await self._until_protected()
        return self._home()

    def _home(self, name: str = "uploads") -> str:
        return self._ledger.current[name].host.name

    async def _is_on(self, host: str) -> list[str]:
        return [f"uploads are on {host}"] * (self._home() == host)

    async def _until_protected(self) -> None:
        await self._require(self._lacks_protection, CHANGE_S, "the hazard cannot begin")

    async def _until_exposed(self, name: str, span_s: float) -> None:
        """Wait until every copy on another host lacks writes that span this long."""

        async def is_safe() -> list[str]:
            return [f"{name} is safe"] * ((self._ledger.exposure_s(name) or 0) < span_s)

        await self._require(is_safe, span_s + CHANGE_S, "the hazard cannot begin")

    async def _finish_event_later(self) -> None:
        await asyncio.sleep(self._rng.uniform(5, 10))
        await self._team.finish_event()

    @contextlib.contextmanager
    def _without_rounds(self, host: str) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(volumes, "BREAK_CHANCE", 1.0)
            with self._faults.inject(HostFaults.rounds_broken, host):
                yield

    @contextlib.contextmanager
    def _on_failover(self, name: str, react: Callable[[], None]) -> Iterator[None]:
        """Call `react` when an automatic failover of the data starts."""
        watch = self._cluster.watch
        earlier = watch.on_operation

        def on_operation(operation: VolumeOperation) -> None:
            earlier(operation)
            request = operation.request
            is_automatic = isinstance(request, StartFailover) and request.is_automatic
            is_new = operation.step is OperationStep.COPYING
            if is_automatic and is_new and f"shop_{name}" in request.names:
                react()

        watch.on_operation = on_operation
        try:
            yield
        finally:
            watch.on_operation = earlier

    async def _hold_still(
        self, host: str, name: str, fault: Fault = HostFaults.host_killed
    ) -> None:
        """Take the host away, and require that its data stays, and is not said to be protected."""
        hazard = self._ledger.event
        self._cluster.counts["checked: a failover that must not start"] += 1
        with (
            self._on_failover(name, lambda: self._violate(f"{name} fails over although {hazard}")),
            self._faults.inject(fault, host),
        ):
            await asyncio.sleep(WATCH_S)
            if name in self._ledger.current and self._home(name) != host:
                self._violate(f"{name} has moved although {hazard}")
            await self._team.cube("why shop")
            if (await self._observer.promise()).is_protected:
                self._violate(f"shop is said to be protected although {hazard}")


HAZARDS = (
    Hazards.database_has_committed_without_its_standby,
    Hazards.copy_is_too_old,
    Hazards.there_is_no_copy_yet,
    Hazards.host_shut_down_without_a_last_copy,
    Hazards.tasks_run_on_without_a_lease,
    Hazards.team_wants_to_be_asked,
    Hazards.team_has_cancelled_the_failover,
    Hazards.hosts_keep_dying,
    Hazards.host_has_been_removed,
)


def play_hazard(seed: int) -> RunResult:
    return play_story(Hazards, seed, months=0)
