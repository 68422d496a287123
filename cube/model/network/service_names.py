"""Services as `env` of a job file names them: `{ service = "shop.db.5432" }`."""

from __future__ import annotations

import re

import msgspec

from cube.model.job import DriverName, GroupSpec, JobSpec
from cube.model.parsing.addresses import PORT_MAX
from cube.model.units import whole_number

_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
NAME = re.compile(rf"({_LABEL}\.)?{_LABEL}\.{_LABEL}")  # [JOB.]GROUP.PORT
NAME_ACCEPTED = 'write "GROUP.PORT", or "JOB.GROUP.PORT" for another job\'s'


class NoAddress(msgspec.Struct, frozen=True):
    """Why there is no such address, as the end of a sentence."""

    text: str


class NamedPort(msgspec.Struct, frozen=True):
    """A port of a group, as a job file has it. `name` is empty and `number` what was asked for where the
    group does not list its ports: a container is reached on all of them."""

    job: str
    group: str
    spec: GroupSpec
    name: str
    number: int  # at the service's address

    @property
    def host(self) -> int:
        """The port that each of its tasks has on its host. 0: each has another."""
        port = self.spec.ports.get(self.name)
        return 0 if port is None else port.host or port.publish


def split(text: str, own_job: str) -> tuple[str, str, str]:
    """Job, group, port."""
    *job, group, port = text.split(".")
    return (job[0] if job else own_job), group, port


def service_in(spec: JobSpec, group_name: str, port_name: str) -> NamedPort | NoAddress:
    """`group_name`: the group's own name or an alias. `port_name`: its name in the job file, or its
    number."""
    name = _group_named(spec, group_name)
    if name is None:
        return NoAddress(f"job {spec.name} has no group {group_name}")
    group = spec.groups[name]
    if group.partner in spec.groups:  # whose network it has
        name, group = group.partner, spec.groups[group.partner]
    numbered = {str(port.service_number): port_name for port_name, port in group.ports.items()}
    port = port_name if port_name in group.ports else numbered.get(port_name, "")
    if port:
        if at := group.ports[port].service_number:
            return NamedPort(spec.name, name, group, port, at)
        return NoAddress(
            f"port {port} of {spec.name}.{name} has no number that holds: give it a target"
        )
    number = whole_number(port_name) or 0
    if 0 < number <= PORT_MAX and group.driver is not DriverName.PROCESS:
        return NamedPort(spec.name, name, group, "", number)
    return NoAddress(f"group {name} of job {spec.name} has no port {port_name}")


def _group_named(spec: JobSpec, name: str) -> str | None:
    if name in spec.groups:
        return name
    folded = name.lower()
    for group, its in spec.groups.items():
        if folded in (alias.lower() for alias in its.aliases):
            return group
    return None
