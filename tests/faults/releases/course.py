"""Judge the course of one deploy or rollback, with Docker Compose as the oracle."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.faults.releases.sides import HOOK, Event
from tests.simulation.releases.project import Release
from tests.simulation.releases.steps import Action, Step

COMPLETED = "service_completed_successfully"


def page_of(release: Release) -> str:
    return f"build {release.app.number}, {release.log_level}"


@dataclass(frozen=True)
class Watched:
    """The containers' events on each side, and the pages that Cube's visitor got meanwhile."""

    step: Step
    old: Release | None
    compose: Sequence[Event]
    cube: Sequence[Event]
    pages: Sequence[str]

    def differences(self) -> Iterator[str]:
        if not self.step.failing_service:
            yield from self._other_starts()
            yield from self._early_starts("Compose", self.compose)
            yield from self._early_starts("Cube", self.cube)
        if self.step.action is not Action.ROLL_BACK:  # there, an old migration may refuse
            yield from self._other_failures()
        yield from self._outages()

    def _other_starts(self) -> Iterator[str]:
        compose = _started(self.compose)
        cube = _started(self.cube)
        yield from (f"only Cube started {name}" for name in sorted(cube - compose))
        yield from (f"only Compose started {name}" for name in compose - cube - self._optional())

    def _optional(self) -> set[str]:
        """Return the services that Cube may leave alone, as its documentation says."""
        optional = {"migrate", HOOK} if self.step.action is Action.ROLL_BACK else set()
        if self.old and page_of(self.old) == page_of(self.step.release):
            optional |= {"web", HOOK, "collectstatic"}  # it changes a health check in place
            if "db" not in _started(self.compose):
                optional.add("migrate")
        return optional

    def _early_starts(self, side: str, events: Sequence[Event]) -> Iterator[str]:
        """Yield the services that started before a dependency had started or completed."""
        starts = [event for event in events if event.exit_code is None]
        services = self.step.release.compose()["services"]
        services["web"]["depends_on"][HOOK] = {"condition": COMPLETED}
        for name in sorted(_started(events) & services.keys()):
            started_ns = min(event.at_ns for event in starts if event.service == name)
            for dependency, options in services[name].get("depends_on", {}).items():
                awaited = events if options["condition"] == COMPLETED else starts
                if any(one.service == dependency and one.at_ns > started_ns for one in awaited):
                    yield f"under {side}, {name} did not wait for {dependency}"

    def _other_failures(self) -> Iterator[str]:
        """Yield the one-shot services that failed on one side only."""
        failed = _failed(self.compose) ^ _failed(self.cube)
        for name in sorted(failed & {"migrate", HOOK, "collectstatic"}):
            yield f"{name} failed only under {'Cube' if name in _failed(self.cube) else 'Compose'}"

    def _outages(self) -> Iterator[str]:
        """Yield the errors of a site that can start its new task first, whatever the build."""
        new = self.step.release
        starts_first = not new.has_uploads and new.order != "stop-first"
        if self.old and starts_first and not new.has_typo and "db" not in _started(self.compose):
            errors = Counter(self.pages)
            del errors[page_of(self.old)], errors[page_of(new)]
            yield from (f"{count} visitors got {page!r}" for page, count in errors.items())


def _started(events: Sequence[Event]) -> set[str]:
    return {event.service for event in events if event.exit_code is None}


def _failed(events: Sequence[Event]) -> set[str]:
    return {event.service for event in events if event.exit_code}
