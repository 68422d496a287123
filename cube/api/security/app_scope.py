"""Restrict an application's token to certain routes and to that application's part of the state.

For such a token, `Call.state` returns the result of `view_for`. Writes are authorised in
cube.statemachine.handlers.apps.
"""

from collections.abc import Callable, Mapping

import immutables
import msgspec
from msgspec.structs import replace

from cube.api.security.auth import Role
from cube.model import events as e
from cube.model.cluster import ClusterState
from cube.model.ids import NodeId, TaskId
from cube.model.network.ingress import claimed_sites, site_name
from cube.model.previews import without_preview_load
from cube.model.security.apps import App, NameKind, split_name
from cube.model.storage.operations import data_key
from cube.model.storage.requests import UPGRADE_KINDS, OperationKind
from cube.model.storage.state import Storage
from cube.model.storage.stored_values import CERT
from cube.model.task_ids import TaskIdSet
from cube.sites.core.certificates import users_secret

# Operators' routes that a deployer may use within its application.
_FOR_DEPLOYERS = (
    "GET /v1/tasks/{task}/exec",
    "GET /v1/tasks/{task}/ports/{port}",
    "POST /v1/jobs/{job}/tasks",
    "DELETE /v1/nodes/{node}/volumes/{name}",  # only those of previews
)
# All other routes are rejected. Other nodes do not filter forwarded reads. Therefore, add a route
# here only if it looks up its objects in `Call.state` before forwarding the request or calling a
# driver.
_OPEN_TO_APPS = """
    GET /v1/status, GET /v1/events, GET /v1/services, GET /v1/services/{service}, GET /v1/cluster/settings,
    GET /v1/summary,
    GET /v1/attention, GET /v1/forecast, GET /v1/jobs/{job}/forecast, POST /v1/jobs/prepare,
    GET /v1/cluster/ca, POST /v1/sign-in/codes, GET /v1/nodes, GET /v1/nodes/{node}, GET /v1/volumes,
    GET /v1/apps, GET /v1/jobs, POST /v1/jobs, POST /v1/jobs/validate, POST /v1/jobs/plan,
    GET /v1/jobs/{job}, DELETE /v1/jobs/{job}, POST /v1/jobs/{job}/scale, POST /v1/jobs/{job}/restart,
    POST /v1/jobs/{job}/rollback, POST /v1/jobs/{job}/stop, POST /v1/jobs/{job}/start,
    GET /v1/jobs/{job}/belongings, POST /v1/jobs/{job}/purge,
    GET /v1/jobs/{job}/failures, GET /v1/jobs/{job}/requests, GET /v1/jobs/{job}/traffic,
    GET /v1/jobs/{job}/runs, POST /v1/jobs/{job}/run, GET /v1/jobs/{job}/versions, GET /v1/jobs/{job}/why,
    GET /v1/jobs/{job}/tags, GET /v1/jobs/{job}/logs, POST /v1/jobs/{job}/tasks, GET /v1/deployments,
    GET /v1/deployments/{deployment}, POST /v1/deployments/{deployment}/promote,
    POST /v1/deployments/{deployment}/pause, POST /v1/deployments/{deployment}/resume,
    POST /v1/deployments/{deployment}/fail, GET /v1/tasks, GET /v1/tasks/{task}, DELETE /v1/tasks/{task},
    GET /v1/tasks/{task}/logs, GET /v1/tasks/{task}/stats, POST /v1/tasks/{task}/restart,
    POST /v1/tasks/{task}/signal, GET /v1/tasks/{task}/exec, GET /v1/secrets, POST /v1/secrets,
    GET /v1/secrets/{name}, PUT /v1/secrets/{name}, DELETE /v1/secrets/{name},
    POST /v1/secrets/{name}/compare, GET /v1/configs, POST /v1/configs, GET /v1/configs/{name},
    PUT /v1/configs/{name}, DELETE /v1/configs/{name}, GET /v1/configs/{name}/value, GET /v1/images,
    GET /v1/images/{image:.+}, DELETE /v1/images/{image:.+}, GET /v2/, GET /v2/_catalog,
    GET /v2/{name}/tags/list, GET /v2/{name}/referrers/{digest}, GET /v2/{name}/manifests/{reference},
    HEAD /v2/{name}/manifests/{reference}, PUT /v2/{name}/manifests/{reference},
    DELETE /v2/{name}/manifests/{reference}, GET /v2/{name}/blobs/{digest}, HEAD /v2/{name}/blobs/{digest},
    POST /v2/{name}/blobs/uploads/, GET /v2/{name}/blobs/uploads/{upload},
    PATCH /v2/{name}/blobs/uploads/{upload}, PUT /v2/{name}/blobs/uploads/{upload},
    DELETE /v2/{name}/blobs/uploads/{upload}, GET /v1/tasks/{task}/ports/{port},
    POST /v1/volumes/{volume}/backup, GET /v1/volumes/{volume}/history,
    GET /v1/volumes/{volume}/verify, POST /v1/volumes/{volume}/verify,
    GET /v1/volume-operations/{operation}, GET /v1/dns, DELETE /v1/nodes/{node}/volumes/{name}
"""
APP_ROUTES = frozenset(route.strip() for route in _OPEN_TO_APPS.split(","))


def role_for_apps(method: str, path: str, role: Role) -> Role | None:
    """Return the role that an application token needs for a route, or None if such tokens cannot use it."""
    route = f"{method} {path}"
    if route not in APP_ROUTES:
        return None
    return Role.DEPLOYER if route in _FOR_DEPLOYERS else role


def view_for(state: ClusterState, app: str) -> ClusterState:
    """Return the part of the state that an application may see.

    That part consists of the nodes and the objects that the application owns or was granted. The
    result is built up from an empty state, so a new field stays hidden until it is added here.
    """
    record = state.apps.get(app, App())
    owned = set(record.owned)
    usable = {*record.owned, *record.granted}
    granted = {
        site_name(text).host for kind, text in map(split_name, usable) if kind is NameKind.SITE
    }
    jobs = _where(state.jobs, lambda _, job: NameKind.JOB.of(job.name) in owned)
    hosts = {site.host for job in jobs.values() for site in claimed_sites(job.spec)}
    granted |= {host for host in hosts if record.may_use(NameKind.SITE.of(host))}
    # The state of a site's certificate depends on these secrets, which no job can use.
    for host in granted:
        supplied = users_secret(state, host)
        usable.add(NameKind.SECRET.of(supplied.name if supplied else CERT + host))
    tasks = immutables.Map(
        (id_, state.tasks[id_]) for job_id in jobs for id_ in state.ids_of_job(job_id)
    )
    by_node: dict[NodeId, list[TaskId]] = {}
    for task in tasks.values():
        by_node.setdefault(task.node_id, []).append(task.id)
    tokens = {id_: token for id_, token in state.trust.tokens.items() if token.app == app}
    volumes = _where_nested(state.volumes, lambda _, volume: NameKind.JOB.of(volume.job) in owned)
    keys = {
        data_key(one.node_id, one.name) for of_job in volumes.values() for one in of_job.values()
    }
    return ClusterState(
        cluster_id=state.cluster_id,
        cluster_name=state.cluster_name,
        settings=state.settings,
        level=state.level,
        trust=msgspec.structs.replace(state.trust, tokens=tokens, join_tokens=()),
        index=state.index,
        term=state.term,
        now_ms=state.now_ms,
        nodes=state.nodes,
        node_names=state.node_names,
        address_lease=state.address_lease,
        reserved=(state if record.previews else without_preview_load(state)).reserved,
        task_numbers=state.task_numbers,
        apps={app: record},
        jobs=jobs,
        job_names=_where(state.job_names, lambda _, id_: id_ in jobs),
        removed=_where(state.removed, lambda name, _: NameKind.JOB.of(name) in owned),
        service_numbers=_where(state.service_numbers, lambda _, id_: id_ in jobs),
        published=_where(state.published, lambda _, ids: all(id_ in jobs for id_ in ids)),
        tasks=tasks,
        tasks_by_job=_where(state.tasks_by_job, lambda id_, _: id_ in jobs),
        tasks_by_node=immutables.Map((node, TaskIdSet(ids)) for node, ids in by_node.items()),
        tasks_by_state=_where_nested(state.tasks_by_state, lambda id_, _: id_ in tasks),
        preempted=_where(state.preempted, lambda id_, _: id_ in tasks),
        pulling=_where(state.pulling, lambda id_, _: id_ in tasks),
        ports=_where_nested(state.ports, lambda _, id_: id_ in tasks),
        ending=_where_nested(state.ending, lambda id_, _: id_ in tasks),
        volumes=volumes,
        storage=_storage_of(state.storage, keys, owned),
        stored=_where(state.stored, lambda _, value: f"{value.kind.value}={value.name}" in usable),
        repositories=_where(state.repositories, lambda name, _: NameKind.IMAGE.of(name) in usable),
        lookups=_where(state.lookups, lambda host, _: host in hosts),
        certificates=_where(state.certificates, lambda host, _: host in granted),
        dns_names={name: one for name, one in state.dns_names.items() if name in hosts},
    )


def _storage_of(storage: Storage, keys: set[str], owned: set[str]) -> Storage:
    """Return the records that concern only the volumes with these data keys, or the owned jobs."""

    def are_own(node_id: NodeId, names: tuple[str, ...]) -> bool:
        return own(node_id, names) == names

    def own(node_id: NodeId, names: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(name for name in names if data_key(node_id, name) in keys)

    sets = (
        replace(
            found,
            streamed=own(found.primary, found.streamed),
            copied=own(found.primary, found.copied),
        )
        for found in storage.protected
    )
    return Storage(
        protected=tuple(found for found in sets if found.members),
        data={key: one for key, one in storage.data.items() if key in keys},
        standbys=tuple(one for one in storage.standbys if are_own(one.source, one.names)),
        verifications={
            name: one
            for name, one in storage.verifications.items()
            if NameKind.JOB.of(name) in owned
        },
        failovers=tuple(one for one in storage.failovers if are_own(one.target, one.names)),
        operations=tuple(
            one
            for one in storage.operations
            if (
                one.request.kind in (OperationKind.BACKUP, *UPGRADE_KINDS)
                or (one.request.kind is OperationKind.FAILOVER and one.is_active)
            )
            and are_own(one.request.source, one.request.names)
        ),
    )


def _where[K, V](items: Mapping[K, V], keep: Callable[[K, V], bool]) -> immutables.Map[K, V]:
    return immutables.Map((key, value) for key, value in items.items() if keep(key, value))


def _where_nested[Outer, K, V](
    maps: Mapping[Outer, immutables.Map[K, V]], keep: Callable[[K, V], bool]
) -> immutables.Map[Outer, immutables.Map[K, V]]:
    filtered = ((key, _where(inner, keep)) for key, inner in maps.items())
    return immutables.Map((key, inner) for key, inner in filtered if inner)


def shows_event(state: ClusterState, app: str, event: e.Event, index: int) -> bool:
    """Return True if the application's tokens may see an event from the log entry at `index`.

    If `app` is empty, all events are visible.
    """
    if not app:
        return True
    match event:
        case e.JobEvent() | e.DeploymentEvent() | e.TaskEvent() | e.ExecEvent():
            name = NameKind.JOB.of(event.job)
        case e.SecretEvent():
            name = NameKind.SECRET.of(event.name)
        case e.ConfigEvent():
            name = NameKind.CONFIG.of(event.name)
        case _:
            return False
    record = state.apps.get(app, App())
    return name in record.owned and index >= record.since.get(name, 0)


def may_delete_volume(state: ClusterState, app: str, reference: str) -> bool:
    """Return True if the application's token may delete this volume, or set-aside copy of one."""
    copies = [copy.name for copy in state.storage.set_aside if copy.reference == reference]
    return all(map(state.apps.get(app, App()).is_disposable, copies or [reference]))
