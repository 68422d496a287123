"""Find the data that Docker Compose has left for a project, so that `cube run` starts with it."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import NamedTuple

from cube.cli.confirm import confirm
from cube.cli.context import Settings
from cube.cli.exits import CONFLICT, NOT_FOUND, CommandError
from cube.cli.files.volumes import imported_names
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.job import JobSpec, MountType
from cube.model.parsing.addresses import is_loopback
from cube.model.storage.anonymous import is_same_name, keeps_volume_at
from cube.model.views.nodes import NodeView
from cube.model.views.volumes import ComposeVolume

THREADS_MAX = 16


class Offer(NamedTuple):
    """A volume that the job can take over. `group` is set if it is anonymous."""

    node: NodeView
    volume: ComposeVolume
    group: str

    @property
    def what(self) -> str:
        """Return a description that is the same for this data on any node."""
        if not self.group:
            return f"volume {self.volume.name}"
        return f"{self.volume.target} of {self.group}.{self.volume.slot}"


def adopt_compose_volumes(settings: Settings, spec: JobSpec, *, yes: bool, again: str) -> None:
    """Take over the project's volumes after asking. Raise CommandError if the job must not start."""
    offers = find_offers(settings, spec)
    if not offers:
        return
    client = settings.client
    lines = [f"{one.node.name} has {one.what} from Docker Compose" for one in offers]
    if busy := [one for one in offers if one.volume.used_by]:
        raise CommandError(
            CONFLICT,
            f"Docker Compose is still running {spec.name} on {busy[0].node.name}",
            "\n".join(f"its container {one.volume.used_by[0]} is using {one.what}" for one in busy),
            f"docker compose stop    on {busy[0].node.name}; down would orphan anonymous volumes",
        )
    instead = "the same command with --project NAME    to start empty, as another job"
    if (caller := client.status().caller) is not None and caller.role not in ("", "operator"):
        hint = f"ask an operator to run this project once\n{instead}"
        raise CommandError(
            CONFLICT, "only an operator can take over existing volumes", "\n".join(lines), hint
        )
    action = f"run {spec.name} with this data, and let Cube manage it from now on"
    confirm(action, lines, yes=yes, hint=f"{again}    to use the data\n{instead}")
    for one in offers:
        client.adopt_volume(one.node.name, spec.name, one.volume.name, one.group)
        note(f"took over {one.what} on {one.node.name} from Docker Compose")


def find_offers(settings: Settings, spec: JobSpec) -> list[Offer]:
    """Return the existing data for those of the job's volumes that the cluster does not have yet.

    Raise CommandError if several hosts have the same volume, or none has an external one.
    """
    client = settings.client
    known = [*client.volumes(), *client.volumes(retired=True)]
    mounts = (mount for group in spec.groups.values() for mount in group.mounts)
    names = {one.source for one in mounts if one.type is MountType.VOLUME} - {
        one.name for one in known
    }
    groups = spec.groups.keys() - _groups_of(client, spec.name)
    if not names and not groups:
        return []
    kept = {(one.group, one.slot, one.target) for one in known if one.job == spec.name}
    found = list(_search(settings, spec.name, names))
    offers = [Offer(node, one, "") for node, one in found if one.name in names and one.is_local]
    offers += [
        Offer(node, one, group)
        for node, one in found
        for group in sorted(groups)
        if is_same_name(group, one.service)
        and keeps_volume_at(spec.groups[group], one.target)
        and (group, one.slot, one.target) not in kept
    ]
    external = {name for name, options in spec.volumes.items() if options.external} & names
    imported = imported_names(client) if offers or external else frozenset()
    _check_external(client, external - imported - {one.name for _, one in found})
    return _one_of_each([one for one in offers if one.volume.name not in imported])


def _groups_of(client: Client, job: str) -> set[str]:
    try:
        return set(client.job(job).groups)
    except ApiProblem as problem:
        if problem.status != HTTPStatus.NOT_FOUND:
            raise
        return set()


def _search(
    settings: Settings, job: str, names: set[str]
) -> Iterator[tuple[NodeView, ComposeVolume]]:
    """Yield what the hosts have. Nodes at one address share an engine, so each volume counts once."""

    def ask(node: NodeView) -> tuple[ComposeVolume, ...]:
        try:
            with settings.another_client() as client:
                return client.compose_volumes(node.name, job, sorted(names)).items
        except ApiProblem as problem:
            if problem.status != HTTPStatus.NOT_FOUND:  # which an older release answers
                note(
                    f"warning: cannot tell whether {node.name} has data of {job}: {problem.detail}"
                )
            return ()

    nodes = sorted(settings.client.nodes(), key=lambda node: (not node.eligible, node.name))
    seen = set()
    with ThreadPoolExecutor(THREADS_MAX) as pool:
        for node, volumes in zip(nodes, pool.map(ask, nodes), strict=True):
            host = node.http_address.rpartition(":")[0]
            for volume in volumes:
                if (key := (is_loopback(host) or host, volume)) not in seen:
                    seen.add(key)
                    yield node, volume


def _check_external(client: Client, absent: set[str]) -> None:
    """Refuse to create an external volume, as Docker Compose does."""
    if not absent or ((caller := client.status().caller) is not None and caller.app):
        return  # an application cannot see all volumes, so the node checks instead
    name = min(absent)
    raise CommandError(
        NOT_FOUND,
        f"no node has the external volume {name}",
        "the job would start without its data",
        f"cube volume import {name} PATH    (an empty directory will do)\nor remove external: true",
    )


def _one_of_each(offers: list[Offer]) -> list[Offer]:
    """Return one offer for each volume. Among several, only cordoned nodes' may be passed over."""
    chosen: dict[str, Offer] = {}
    for offer in offers:
        first = chosen.setdefault(offer.what, offer)
        if first is not offer and offer.node.eligible:
            raise CommandError(
                CONFLICT,
                f"both {first.node.name} and {offer.node.name} have {offer.what} from Docker Compose",
                "Cube cannot tell which data is current",
                "cube node cordon NODE    with the outdated one; run this again, and uncordon it",
            )
    return list(chosen.values())
