"""Handlers that list what a job leaves behind, and remove it together with the job.

The purge request only prepares the volumes, because they can be deleted only after the tasks have
stopped. Clients then delete them one by one through /v1/nodes/{node}/volumes/{name}.
"""

from typing import Annotated

import msgspec

from cube.api.bodies import read_json, within
from cube.api.call import Call, Reply
from cube.api.errors import Problem, invalid
from cube.api.lookup import find_job, shown
from cube.api.security.app_scope import may_delete_volume
from cube.data.deploys.belongings import Belonging, Kept, Kind, app_of_job, belongings, is_away
from cube.data.volumes.claims import node_name
from cube.model import commands
from cube.model.cluster import ClusterState
from cube.model.images.repository import short
from cube.model.job import NAME_CHARS_MAX
from cube.model.proxy_trust import is_operator
from cube.model.security.apps import NameKind, owner_of
from cube.model.storage.requests import OperationKind
from cube.model.units import listed
from cube.model.views.belongings import BelongingsView, BelongingView, JobPurged

KEYS_BYTES_MAX = 512 << 10  # half of a log entry
NAMED_MAX = 3  # maximum number of jobs or tags in one line
VERSION_MAX = 1 << 31


class PurgeBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The `version` of the job's belongings as they were listed, and the `keys` to remove."""

    version: Annotated[int, within(0, VERSION_MAX)]
    keys: tuple[str, ...] = ()


async def list_belongings(call: Call) -> Reply[BelongingsView]:
    """List the volumes, secrets, configs and images of a job, even if the job has been removed."""
    # An application's view of the state hides the other jobs that use its names.
    name = call.path("job")
    state = call.api.cluster.state()
    app = call.identity.app
    is_visible = not app or app_of_job(state, name) == app

    def views() -> tuple[BelongingView, ...]:
        return tuple(_view(call, state, item) for item in belongings(state, name))

    found = await call.in_thread(views) if is_visible else ()
    job = state.job_named(name) if is_visible else None
    if job is None and not found:
        job = find_job(call.state, name)
    return call.json(
        BelongingsView(
            name=name,
            version=0 if job is None else job.version,
            items=found,
            index=state.index,
        )
    )


def _view(call: Call, state: ClusterState, item: Belonging) -> BelongingView:
    node = item.node_id and node_name(state, item.node_id, item.name)
    name = _image_name(state, item.name) if item.kind is Kind.IMAGE else item.name
    kept = _why_kept(call, state, item, node)
    is_diverged = item.kind is Kind.VOLUME and any(
        (copy.reference, copy.node_id) == (item.name, item.node_id)
        for copy in state.storage.set_aside
        if copy.replaced_by is OperationKind.FAILOVER
    )
    note = "the only copy of the writes lost in a failover" if is_diverged else ""
    return BelongingView(
        kind=item.kind.value,
        name=name,
        key=item.key,
        node=node,
        kept=kept,
        note=note,
    )


def _image_name(state: ClusterState, reference: str) -> str:
    name, _, digest = reference.partition("@")
    tags = sorted(tag for tag, one in state.repositories[name].tags.items() if one == digest)
    return listed([f"{name}:{tag}" for tag in tags] or [f"{name}@{short(digest)}"], NAMED_MAX)


def _why_kept(call: Call, state: ClusterState, item: Belonging, node: str) -> str:
    match item.kept:
        case Kept.USED:
            users = [user for user in item.users if _may_see(call, state, user)]
            hidden = ["a job outside this application"] if len(users) < len(item.users) else []
            return f"also used by {listed([*users, *hidden], NAMED_MAX)}"
        case Kept.OTHER_APP:
            return "it is shared, or belongs to another application"
        case Kept.EXTERNAL:
            command = f"cube {item.kind.value} rm"
            return f"it is external, or not named after the project; `{command}` deletes it"
        case Kept.RESERVED if item.kind is Kind.IMAGE:
            return "it is the cluster's proxy image"
        case Kept.RESERVED:
            return "it is a site's certificate; `cube secret rm` removes it"
        case Kept.UNPROVEN:
            return f"it is linked to the job only by name; `cube {item.kind.value} rm` removes it"
        case Kept.NODE_UNKNOWN:
            return f"{node} was removed" if node else "its nodes are unknown; see `cube volume ls`"
        case Kept.UNMANAGED if item.kind is Kind.BACKUP:
            return "a purge never deletes backups from the repository"
        case Kept.UNMANAGED:
            return "Cube never deletes a host's directories or a file server's data"
        case None:
            is_allowed = (
                item.kind is not Kind.VOLUME
                or is_operator(state.trust, call.actor)
                or may_delete_volume(state, call.identity.app, item.name)
            )
            return "" if is_allowed else "only an operator may delete volumes"


def _may_see(call: Call, state: ClusterState, job: str) -> bool:
    return call.identity.app in ("", owner_of(state.apps, NameKind.JOB.of(job)))


async def purge_job(call: Call) -> Reply[JobPurged]:
    """Remove a job, and those of the listed secrets, configs and images that nothing else uses.

    The operations and standbys of the listed volumes are ended, so that they can be deleted.
    """
    name = call.path("job")
    body, data = await read_json(call, PurgeBody)
    if len(name) > NAME_CHARS_MAX:
        raise Problem("not_found", f"there is no job {shown(name)}")
    if not 0 <= body.version <= VERSION_MAX:
        raise invalid("version", f"must be between 0 and {VERSION_MAX}")
    if len(data) > KEYS_BYTES_MAX:
        raise invalid("keys", f"must be at most {KEYS_BYTES_MAX} bytes in total")
    proposed = await call.propose(commands.PurgeJob(name, body.version, body.keys), data)
    kept = tuple(key for key in body.keys if _exists(call.state, key))
    state = call.whole_state
    deferred = {
        state.name_of_node(copy.node_id)
        for copy in state.storage.set_aside
        if copy.is_purged and is_away(state, copy.node_id)
        if any(Belonging(Kind.VOLUME, one).key in body.keys for one in (copy.name, copy.reference))
    }
    purged = JobPurged(name=name, kept=kept, deferred=tuple(sorted(deferred)), index=proposed.index)
    return call.json(purged)


def _exists(state: ClusterState, key: str) -> bool:
    kind, _, name = key.partition("=")
    if kind != Kind.IMAGE:
        return f"{kind}/{name}" in state.stored
    name, _, digest = name.partition("@")
    return name in state.repositories and state.repositories[name].image(digest) is not None
