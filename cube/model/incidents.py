"""Group findings by their cause, so that people read about each cause once.

`cube status`, the dashboard and notifications show these incidents. `cube why` and the metrics show the
findings themselves.
"""

from collections.abc import Mapping, Sequence

import msgspec

from cube.model.findings import FailedOver, Finding, JobDown, Shortfall

CONSEQUENCES_MAX = 12
COMMANDS_MAX = 4
CHAIN_MAX = 3  # causes of causes


class Incident(msgspec.Struct, frozen=True):
    """A finding and its consequences."""

    head: Finding
    consequences: tuple[Finding, ...]

    @property
    def is_note(self) -> bool:
        return all(finding.is_expected for finding in (self.head, *self.consequences))

    def lines(self) -> tuple[str, ...]:
        """Return a line for each consequence that tells the reader something new."""
        down = {finding.job for finding in self.consequences if isinstance(finding, JobDown)}
        lines = [
            finding.as_consequence()
            for finding in sorted(self.consequences, key=_is_less_urgent)
            if not (isinstance(finding, Shortfall) and finding.job in down)
            if not finding.is_expected or isinstance(finding, FailedOver)
        ]
        if (more := len(lines) - CONSEQUENCES_MAX) > 0:
            lines[CONSEQUENCES_MAX:] = [f"and {more} more; see cube why"]
        return tuple(lines)

    def commands(self) -> tuple[str, ...]:
        """Return the head's command, and those of the consequences that a person must deal with."""
        open_findings = (finding for finding in self.consequences if finding.needs_action)
        commands = dict.fromkeys(finding.command() for finding in (self.head, *open_findings))
        return tuple(commands)[:COMMANDS_MAX]


def _is_less_urgent(finding: Finding) -> bool:
    return not (isinstance(finding, JobDown) and finding.is_stuck)


def grouped(findings: Sequence[Finding]) -> list[Incident]:
    """Return the incidents, in the order of their first findings.

    If a cause is not among the findings, its first consequence that needs action stands for it.
    """
    causes = {finding.problem: finding.cause for finding in findings if finding.cause}
    roots = {_root(cause, causes) for cause in causes.values()}
    groups: dict[str | int, list[Finding]] = {}
    for position, finding in enumerate(findings):
        root = _root(finding.cause, causes) or finding.problem
        groups.setdefault(root if root in roots else position, []).append(finding)
    incidents = []
    for members in groups.values():
        head = min(members, key=lambda finding: (bool(finding.cause), not finding.needs_action))
        incidents.append(Incident(head, tuple(other for other in members if other is not head)))
    return incidents


def _root(cause: str, causes: Mapping[str, str]) -> str:
    for _ in range(CHAIN_MAX):
        cause = causes.get(cause, cause)
    return cause
