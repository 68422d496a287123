"""Find the volumes that Docker Compose has left on the nodes, and take them over for a job.

cube.data.deploys.compose_data decides. Whichever client sends it, a compose job is accepted only if the
request names each such volume in `adopt`, so that it never starts empty beside its data.
A preview always starts empty, so no node is asked about it.
"""

import asyncio
import contextlib
import re
from collections.abc import Collection, Iterator
from functools import partial
from typing import NamedTuple

import msgspec

from cube.api import forwarding
from cube.api.call import Call, Reply
from cube.api.errors import Problem, refused
from cube.api.forwarding import read_from
from cube.api.handlers.storage.plans import has_engine
from cube.api.lookup import find_node
from cube.data.deploys.compose_data import (
    Search,
    Takeover,
    Trouble,
    new_volumes,
    path_volumes,
    plan_takeover,
    search_for,
    similar_unused,
    unused_anonymous,
)
from cube.data.specs.anonymous_volumes import is_same_name
from cube.model import commands
from cube.model.cluster import ClusterState, Node
from cube.model.errors import VolumeFailed
from cube.model.ids import CommandId, NodeId
from cube.model.job import DriverName, JobSpec
from cube.model.outcome import Rejected
from cube.model.previews import is_preview
from cube.model.proxy_trust import is_operator
from cube.model.security.apps import App, NameKind, has_prefix
from cube.model.units import listed
from cube.model.views.volumes import ComposeVolume, ComposeVolumes
from cube.statemachine.apply import apply

SEARCH_TIMEOUT_S = 10.0  # for all nodes together
ASKED_AT_ONCE_MAX = 64
NAMED_MAX = 5  # maximum number of nodes, volumes or containers in one line
START_EMPTY = "the same command with --project NAME    to start empty, as another job"


class ComposeData(NamedTuple):
    """What the nodes have for a job. `silent` names those that did not answer.

    `unchecked` names the volumes that would start empty although such a node may have them.
    `similar` pairs volumes that would start empty with unused volumes that have a similar name.
    `anonymous` pairs unused volumes with the groups whose anonymous volumes they seem to be.
    """

    spec: JobSpec
    takeover: Takeover = Takeover()
    silent: tuple[str, ...] = ()
    unchecked: tuple[str, ...] = ()
    similar: tuple[tuple[str, str], ...] = ()
    anonymous: tuple[tuple[str, str], ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted({one.volume.name for one in self.takeover.offers}))

    @property
    def sentences(self) -> tuple[str, ...]:
        offers = self.takeover.offers
        return tuple(f"{one.node.name} has {one.what} from Docker Compose" for one in offers)

    @property
    def warnings(self) -> tuple[str, ...]:
        nodes = listed(self.silent, NAMED_MAX)
        unknown = (
            f"Docker on {nodes} did not respond, so any data that Compose left there is not used"
        )
        return (*([unknown] if self.silent else []), *self._lost_host_names())

    @property
    def unused_data(self) -> dict[str, str]:
        """Return a warning for each empty volume whose data seems to be in an unused one."""
        unmounted = {
            name: f"{group} starts without the imported or restored volume {name}, because "
            "anonymous volumes start empty; to use that data, mount it by its name (in a compose "
            f"file, declare a volume with name: {name})"
            for name, group in self.anonymous
        }
        return unmounted | {
            name: f"volume {name} starts empty, but no job uses the imported or restored volume "
            f"{other}; to use that data: cube volume export {other} - | cube volume import {name} -"
            for name, other in self.similar
        }

    def _lost_host_names(self) -> Iterator[str]:
        for one in self.takeover.offers:
            service = one.volume.service
            host_name = one.volume.host_name
            groups = (g for name, g in self.spec.groups.items() if is_same_name(name, service))
            if host_name and any(group.docker.hostname != host_name for group in groups):
                yield (
                    f"{one.what} has files named after the old container; if {service} looks for "
                    f'its data under its host name, as RabbitMQ does, set hostname: "{host_name}"'
                )

    def obstacle(self) -> Problem | None:
        """Return the reason why nobody can run the job now, if there is one."""
        culprits = self.takeover.culprits
        nodes = listed(sorted({one.node.name for one in culprits}), NAMED_MAX)
        match self.takeover.trouble:
            case Trouble.IN_USE:
                users = sorted({name for one in culprits for name in one.volume.used_by})
                what = listed([one.what for one in culprits], NAMED_MAX)
                detail = f"containers on {nodes} are still using {what}: {listed(users, NAMED_MAX)}"
                hint = f"docker compose stop    on {nodes}; down would orphan anonymous volumes"
            case Trouble.TWICE:
                detail = f"{culprits[0].what} from Docker Compose exists on several nodes: {nodes}"
                hint = "cube node cordon NODE    for each node with outdated data, until the job is running"
            case Trouble.APART:
                places = listed([f"{one.what} on {one.node.name}" for one in culprits], NAMED_MAX)
                detail = f"a task needs Docker Compose data that is on different nodes: {places}"
                hint = "cube volume import VOLUME - --node NODE    to put all the data on one node"
            case None if self.takeover.absent:
                name = self.takeover.absent[0]
                that = (
                    f"that responded (no response from {listed(self.silent, NAMED_MAX)}) "
                    * bool(self.silent)
                )
                detail = f"no node {that}has the external volume {name}"
                hint = f"cube volume import {name} DIRECTORY\nor remove external: true"
            case _:
                return None
        return Problem("refused", detail, hint=hint)


async def list_compose_volumes(call: Call) -> Reply[ComposeVolumes]:
    """List the named volumes that exist on a node, and a Compose project's anonymous volumes."""
    node = find_node(call.state, call.path("node"))
    project = call.query.get("project", "")
    names = call.query.get("volumes", "").split(",")
    return call.json(await _list(call, node, project, names))


async def _list(call: Call, node: Node, project: str, names: Collection[str]) -> ComposeVolumes:
    if not forwarding.is_here(call, node):
        path = f"/v1/nodes/{node.id}/compose-volumes"
        parameters = {"project": project, "volumes": ",".join(sorted(names))}
        return await read_from(call, node, path, ComposeVolumes, SEARCH_TIMEOUT_S, parameters)
    if call.api.volumes is None:
        return ComposeVolumes(node=node.name, items=())
    find = partial(call.api.volumes.compose_volumes, project, names)
    try:
        found = await call.run_in_slot(call.api.tools.listings, find, SEARCH_TIMEOUT_S)
    except VolumeFailed, TimeoutError:
        detail = f"the container engine of {node.name} did not list its volumes"
        raise Problem("driver_failed", detail, hint=f"cube node show {node.name}") from None
    return ComposeVolumes(node=node.name, items=tuple(found))


async def find_compose_data(call: Call, spec: JobSpec, project: str) -> ComposeData:
    """Look for the data of a job's new volumes. `project` is empty unless it is a compose job."""
    state = call.api.cluster.state()  # includes the volumes that an application cannot see
    search = search_for(state, spec)
    if app := call.identity.app:
        search = _within_app(search, spec.name, app, state.apps.get(app, App()))
        project = project if not project or _letters(project) == _letters(spec.name) else spec.name
    data = await _ask_nodes(call, spec, project, search)

    def is_visible(name: str) -> bool:
        return not app or state.apps.get(app, App()).may_use(NameKind.VOLUME.of(name))

    similar = similar_unused(state, spec, search, data.takeover)
    anonymous = unused_anonymous(state, spec, search).items()
    return data._replace(
        similar=tuple((name, other) for name, other in similar if is_visible(other)),
        anonymous=tuple((name, group) for name, group in anonymous if is_visible(name)),
    )


async def _ask_nodes(call: Call, spec: JobSpec, project: str, search: Search) -> ComposeData:
    state = call.api.cluster.state()
    nodes = [node for node in state.nodes.values() if has_engine(node)]
    # An engine that is missing or down has no attributes.
    asked = [node for node in nodes if node.facts.drivers[DriverName.DOCKER].attributes]
    if not project or not asked or not (search.names or search.groups):
        return ComposeData(spec)
    if state.apps.get(call.identity.app, App()).previews or is_preview(state.apps, spec.name):
        return ComposeData(spec, plan_takeover(state, spec, search, {}))
    listings: dict[NodeId, tuple[ComposeVolume, ...]] = {}
    turns = asyncio.Semaphore(ASKED_AT_ONCE_MAX)

    async def ask(node: Node) -> None:
        with contextlib.suppress(Problem, TimeoutError):
            async with asyncio.timeout(SEARCH_TIMEOUT_S), turns:
                listings[node.id] = (await _list(call, node, project, search.names)).items

    await asyncio.gather(*map(ask, asked))
    silent = tuple(sorted(node.name for node in nodes if node.id not in listings))
    takeover = plan_takeover(call.api.cluster.state(), spec, search, listings)
    empty = new_volumes(state, search, takeover) if len(listings) < len(asked) else ()
    unchecked = tuple(sorted(set(empty) - path_volumes(spec)))
    return ComposeData(spec, takeover, silent, unchecked)


def _letters(name: str) -> str:
    return re.sub("[^a-z0-9]", "", name)


def _within_app(search: Search, job: str, app: str, record: App) -> Search:
    """Leave out what the application may not use, so that it learns nothing about that."""

    def may_use(name: str) -> bool:
        return record.may_use(name) or has_prefix(app, name.replace("_", "-"))

    if not may_use(NameKind.JOB.of(job)):
        return Search(frozenset(), frozenset())
    names = frozenset(name for name in search.names if may_use(NameKind.VOLUME.of(name)))
    return Search(names, search.groups)


def check_takeover(call: Call, data: ComposeData) -> None:
    """Raise Problem if the caller cannot run the job, even by taking over its data."""
    if data.names and not is_operator(call.api.cluster.state().trust, call.actor):
        detail = f"{listed(data.sentences, NAMED_MAX)}, which only an operator can take over"
        hint = f"ask an operator to run this project once\n{START_EMPTY}"
        raise Problem("forbidden", detail, hint=hint)
    if (obstacle := data.obstacle()) is not None:
        raise obstacle


async def take_over(call: Call, data: ComposeData, job: commands.SubmitJob) -> tuple[str, ...]:
    """Adopt the volumes for a job that is about to be submitted, and return warnings.

    Raise Problem unless `adopt` names exactly these volumes, and the job would then be accepted.
    """
    check_takeover(call, data)
    agreed = set(call.query.get("adopt", "").split(",")) - {""}
    if not agreed.issuperset(data.names):
        hint = f"cube run FILE    offers to use the data\nor send adopt={','.join(data.names)}"
        detail = f"job {job.spec.name} would start empty, but {listed(data.sentences, NAMED_MAX)}"
        raise Problem("refused", detail, hint=hint)
    state = call.api.cluster.state()
    for name in sorted(agreed.difference(data.names)):
        if not any(state.storage.is_adopted(name, node_id) for node_id in state.nodes):
            detail = f"none of the responding nodes has the Docker volume {name[:128]}"
            raise Problem("refused", detail, hint="cube node ls, and then try again")
    if data.names:
        async with call.api.plan_queue.turn(call.actor):
            trial = await call.api.cluster.dry_run(state, job)
        if isinstance(trial.outcome, Rejected):
            raise refused(trial.outcome)
    for one in data.takeover.offers:
        proposed = await call.api.cluster.propose(one.command(job.spec.name), actor=call.actor)
        if isinstance(proposed.outcome, Rejected):
            raise refused(proposed.outcome)
    held = sorted({one.node.name for one in data.takeover.offers if one.volume.has_containers})
    leftovers = (
        f"Docker Compose's stopped containers on {listed(held, NAMED_MAX)} could start again on "
        "this data; remove them with docker compose down, without --volumes"
    )
    return (*data.warnings, *data.unused_data.values(), *([leftovers] if held else []))


def as_if_adopted(state: ClusterState, data: ComposeData) -> ClusterState:
    """Return the state as it would be after the takeover, for a dry run."""
    for number, one in enumerate(data.takeover.offers):
        command = commands.Command(CommandId(f"dry-run-{number}"), one.command(data.spec.name))
        entry = commands.Entry(state.index + 1, state.term, state.now_ms, command)
        state = msgspec.structs.replace(apply(state, entry).state, index=state.index)
    return state
