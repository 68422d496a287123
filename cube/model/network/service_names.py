"""Resolve service references in a job file's `env`, such as `{ service = "shop.db.5432" }`."""

import re

import msgspec

from cube.model.job import DriverName, GroupSpec, JobSpec
from cube.model.parsing.addresses import PORT_MAX
from cube.model.units import whole_number

_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
NAME = re.compile(rf"({_LABEL}\.)?{_LABEL}\.{_LABEL}")  # [JOB.]GROUP.PORT
NAME_ACCEPTED = 'use "GROUP.PORT", or "JOB.GROUP.PORT" for a port of another job'


class NoAddress(msgspec.Struct, frozen=True):
    """The reason why a service reference has no address, phrased as the end of a sentence."""

    text: str


class NamedPort(msgspec.Struct, frozen=True):
    """A group's port as declared in a job file.

    A container is reachable on all ports, even unlisted ones. For an unlisted port, `name` is empty
    and `number` is the requested number.
    """

    job: str
    group: str
    spec: GroupSpec
    name: str
    number: int  # port number on the service's address

    @property
    def host(self) -> int:
        """Return the fixed host port of the group's tasks, or 0 if it differs between tasks."""
        port = self.spec.ports.get(self.name)
        return 0 if port is None else port.host or port.publish


def split(text: str, own_job: str) -> tuple[str, str, str]:
    """Split `[JOB.]GROUP.PORT` into job, group and port. The job defaults to `own_job`."""
    *job, group, port = text.split(".")
    return (job[0] if job else own_job), group, port


def service_in(spec: JobSpec, group_name: str, port_name: str) -> NamedPort | NoAddress:
    """Look up a group's port in the spec, or return the reason why it has no address.

    `group_name` may be an alias. `port_name` is the port's name in the job file or its number.
    """
    name = _group_named(spec, group_name)
    if name is None:
        return NoAddress(f"job {spec.name} has no group {group_name}")
    group = spec.groups[name]
    if group.partner in spec.groups:  # the group shares another group's network
        name = group.partner
        group = spec.groups[group.partner]
    numbered = {str(port.service_number): port_name for port_name, port in group.ports.items()}
    port = port_name if port_name in group.ports else numbered.get(port_name, "")
    if port:
        if service_number := group.ports[port].service_number:
            return NamedPort(spec.name, name, group, port, service_number)
        return NoAddress(
            f"port {port} of {spec.name}.{name} has no target, so its number is not fixed"
        )
    number = whole_number(port_name) or 0
    if 0 < number <= PORT_MAX and group.driver is not DriverName.PROCESS:
        return NamedPort(spec.name, name, group, "", number)
    return NoAddress(f"group {name} of job {spec.name} has no port {port_name}")


def _group_named(spec: JobSpec, name: str) -> str | None:
    if name in spec.groups:
        return name
    folded = name.lower()
    for group, group_spec in spec.groups.items():
        if folded in (alias.lower() for alias in group_spec.aliases):
            return group
    return None
