"""The table of all API routes and the role that each route requires.

cube.api.openapi uses the `body`, `statuses` and `media` fields, and reports an error if a required
field is missing.
"""

from typing import Any

from cube.api.call import Answer, Kind, Route
from cube.api.handlers import (
    acme_challenge,
    apps,
    book,
    dashboard,
    dns,
    drains,
    events,
    forecast,
    images,
    internal,
    internal_images,
    metrics,
    node_debug,
    node_gc,
    nodes,
    notifications,
    secrets_and_configs,
    services,
    sign_in,
    summary,
    tokens,
    volumes,
)
from cube.api.handlers.cluster import cluster, join_tokens, keys, raft_snapshot, settings
from cube.api.handlers.jobs import (
    deployments,
    failures,
    jobs,
    plans,
    purge,
    rebalance,
    runs,
    tags,
    traffic,
)
from cube.api.handlers.storage import (
    adoption,
    archives,
    failovers,
    operations,
    salvage,
    snapshots,
    space,
    undo,
    verifications,
)
from cube.api.handlers.tasks import exec_sessions, one_offs, stats, tasks, tunnels
from cube.api.limits.shares import Lane
from cube.api.logs import job_logs, request_logs, task_logs
from cube.api.openapi.handler import document_of
from cube.api.registry.routes import REGISTRY_ROUTES
from cube.api.security.auth import Role
from cube.model.deployment import DeploymentAction
from cube.model.storage.operations import ARCHIVE_TYPE
from cube.model.storage.stored_values import StoredKind
from cube.model.views.health import HealthBody

_TEXT = "text/plain"
_BYTES = "application/octet-stream"
_LINES = "application/x-ndjson"


def _route(
    method: str, path: str, role: Role, kind: Kind, handler: Answer, *query: str, **more: Any
) -> Route:
    """Return a Route. Extra keyword arguments are passed on to its constructor."""
    return Route(method, path, role, kind, handler, frozenset(query), **more)


_OPEN = Role.OPEN
_VIEWER = Role.VIEWER
_DEPLOYER = Role.DEPLOYER
_OPERATOR = Role.OPERATOR
_NODE = Role.NODE
_PLAIN = Kind.PLAIN
_READ = Kind.READ
_PAGE = Kind.PAGE
_WRITE = Kind.WRITE
_STREAM = Kind.STREAM
_PEER = Kind.PEER

_CLUSTER = (
    _route("GET", "/v1/livez", _OPEN, _PLAIN, cluster.livez),
    _route("GET", "/v1/readyz", _OPEN, _PLAIN, cluster.readyz),
    _route(
        "GET", "/.well-known/acme-challenge/{token}", _OPEN, _PLAIN, acme_challenge.answer_challenge,
    ),
    _route("GET", "/v1/status", _VIEWER, _READ, cluster.show_status),
    _route(
        "GET", "/v1/events", _VIEWER, _STREAM, events.stream_events, "topic", "since", "tail",
        "follow", lane=Lane.EVENTS, media="text/event-stream",
    ),
    _route(
        "GET", "/v1/services", _VIEWER, _PAGE, services.list_services, "format", "job",
        is_discovery=True,
    ),
    _route("GET", "/v1/services/{service}", _VIEWER, _READ, services.show_service),
    _route("POST", "/v1/cluster/health", _OPERATOR, _READ, cluster.check_health, body=HealthBody),
    _route("GET", "/v1/raft", _OPERATOR, _READ, cluster.show_raft),
    _route(
        "POST", "/v1/raft/transfer", _OPERATOR, _WRITE, cluster.transfer_leadership,
        body=cluster.TransferBody,
    ),
    _route(
        "POST", "/v1/raft/snapshot", _OPERATOR, _STREAM, raft_snapshot.save_state, lane=Lane.SAVES,
        media=_BYTES,
    ),
    _route("GET", "/v1/cluster/settings", _VIEWER, _READ, settings.show_settings),
    _route(
        "PUT", "/v1/cluster/settings", _OPERATOR, _WRITE, settings.change_settings,
        body=settings.SettingsBody,
    ),
    _route("GET", "/v1/rebalance", _VIEWER, _READ, rebalance.show_rebalance),
    _route("POST", "/v1/rebalance", _OPERATOR, _WRITE, rebalance.start_rebalance),
    _route("GET", "/v1/gossip", _OPERATOR, _PAGE, cluster.show_gossip),
    _route("GET", "/metrics", Role.METRICS, _READ, metrics.show_metrics, media=_TEXT),
    # This route needs no token. Like the dashboard's files, its response depends only on the
    # release.
    _route(
        "GET", "/v1/openapi.json", _OPEN, _PLAIN, document_of(lambda: ROUTES),
        statuses=(200, 304),
    ),
)  # fmt: skip

_JOBS = (
    _route("GET", "/v1/jobs", _VIEWER, _PAGE, jobs.list_jobs, "type", "status", "prefix"),
    _route(
        "POST", "/v1/jobs", _DEPLOYER, _WRITE, jobs.submit_job, "format", "origin", "edit",
        "image", "project", "adopt", "accept_defaults", "upgrade", "trust_roles", "commit", "notes",
        "pull", versioned=True, body=jobs.BODY, statuses=(201, 200),
    ),
    _route("POST", "/v1/jobs/validate", _VIEWER, _WRITE, jobs.validate_job, body=jobs.BODY),
    _route(
        "POST", "/v1/jobs/plan", _VIEWER, _READ, plans.plan_job, "stored", "edit", "image",
        "origin", "project", "pull", body=jobs.BODY,
    ),
    _route(
        "POST", "/v1/jobs/prepare", _VIEWER, _READ, plans.prepare_job, "project", "origin",
        "format", "inputs_changed", "stored", "edit", "image", "pull", body=jobs.BODY,
    ),
    _route("GET", "/v1/jobs/{job}", _VIEWER, _READ, jobs.show_job),
    _route("DELETE", "/v1/jobs/{job}", _DEPLOYER, _WRITE, jobs.delete_job, statuses=(202,)),
    _route("GET", "/v1/jobs/{job}/belongings", _VIEWER, _READ, purge.list_belongings),
    _route("POST", "/v1/jobs/{job}/purge", _DEPLOYER, _WRITE, purge.purge_job, body=purge.PurgeBody),
    _route(
        "POST", "/v1/jobs/{job}/scale", _DEPLOYER, _WRITE, jobs.scale_job, versioned=True,
        body=jobs.ScaleBody,
    ),
    _route(
        "POST", "/v1/jobs/{job}/restart", _DEPLOYER, _WRITE, jobs.restart_job, "group",
        versioned=True,
    ),
    _route(
        "POST", "/v1/jobs/{job}/rollback", _DEPLOYER, _WRITE, jobs.roll_back_job, versioned=True,
        body=deployments.RollBackBody,
    ),
    _route("POST", "/v1/jobs/{job}/stop", _DEPLOYER, _WRITE, jobs.stop_job),
    _route("POST", "/v1/jobs/{job}/start", _DEPLOYER, _WRITE, jobs.start_job),
    _route("GET", "/v1/jobs/{job}/runs", _VIEWER, _READ, runs.list_runs, "group"),
    _route(
        "POST", "/v1/jobs/{job}/run", _DEPLOYER, _WRITE, runs.trigger_run, "group", statuses=(201,),
    ),
    _route(
        "POST", "/v1/jobs/{job}/tasks", _OPERATOR, _WRITE, one_offs.start_one_off,
        body=one_offs.OneOffBody, statuses=(201,),
    ),
    _route("GET", "/v1/jobs/{job}/versions", _VIEWER, _READ, jobs.list_versions),
    _route("GET", "/v1/jobs/{job}/why", _VIEWER, _READ, jobs.explain_job, "only_refusals"),
    _route("GET", "/v1/jobs/{job}/failures", _VIEWER, _READ, failures.list_failures),
    _route("GET", "/v1/jobs/{job}/tags", _VIEWER, _READ, tags.show_tags, "images"),
    _route(
        "GET", "/v1/jobs/{job}/logs", _VIEWER, _STREAM, job_logs.show_job_logs, "stream", "tail",
        "task_tail", "since", "follow", "until_done", "group", "slot", "version", "current_at",
        "failed", "failure", lane=Lane.LOGS, media=_LINES,
    ),
    _route(
        "GET", "/v1/jobs/{job}/requests", _VIEWER, _STREAM, request_logs.show_requests, "tail",
        "task_tail", "since", "follow", "group", lane=Lane.LOGS, media=_LINES,
    ),
    _route("GET", "/v1/jobs/{job}/traffic", _VIEWER, _READ, traffic.show_traffic),
)  # fmt: skip

_DEPLOYMENTS = (
    _route("GET", "/v1/deployments", _VIEWER, _PAGE, deployments.list_deployments, "job", "latest"),
    _route("GET", "/v1/deployments/{deployment}", _VIEWER, _READ, deployments.show_deployment),
    *(
        _route(
            "POST", f"/v1/deployments/{{deployment}}/{action.value}", _DEPLOYER, _WRITE,
            deployments.steer(action),
        )
        for action in DeploymentAction
    ),
)  # fmt: skip

_TASKS = (
    _route("GET", "/v1/tasks", _VIEWER, _PAGE, tasks.list_tasks, "job", "group", "node", "state"),
    _route("GET", "/v1/tasks/{task}", _VIEWER, _READ, tasks.show_task, "checks"),
    _route("DELETE", "/v1/tasks/{task}", _DEPLOYER, _WRITE, tasks.stop_task, statuses=(202,)),
    _route(
        "GET", "/v1/tasks/{task}/logs", _VIEWER, _STREAM, task_logs.show_logs, "stream", "tail",
        "since", "follow", "timestamps", "format", lane=Lane.LOGS, media=f"{_TEXT} or {_LINES}",
    ),
    _route("GET", "/v1/tasks/{task}/stats", _VIEWER, _READ, stats.show_task_stats),
    _route("POST", "/v1/tasks/{task}/restart", _DEPLOYER, _WRITE, tasks.restart_task, statuses=(202,)),
    _route(
        "POST", "/v1/tasks/{task}/signal", _DEPLOYER, _WRITE, tasks.signal_task,
        body=tasks.SignalBody,
    ),
    _route(
        "GET", "/v1/tasks/{task}/exec", _OPERATOR, _STREAM, exec_sessions.open_exec, lane=Lane.EXEC,
        statuses=(101,), media=_BYTES,
    ),
    _route(
        "GET", "/v1/tasks/{task}/ports/{port}", _OPERATOR, _STREAM, tunnels.forward_port, "dry_run",
        lane=Lane.TUNNELS, statuses=(101,), media=_BYTES,
    ),
)  # fmt: skip

_NODES = (
    _route("GET", "/v1/nodes", _VIEWER, _PAGE, nodes.list_nodes, "format", is_discovery=True),
    _route("GET", "/v1/nodes/{node}", _VIEWER, _READ, nodes.show_node),
    _route("GET", "/v1/nodes/{node}/stats", _VIEWER, _READ, stats.show_node_stats),
    _route("GET", "/v1/nodes/{node}/debug", _OPERATOR, _READ, node_debug.show_debug),
    _route(
        "DELETE", "/v1/nodes/{node}", _OPERATOR, _WRITE, nodes.remove_node, "compromised",
        "keep_tokens", replaces_token=True,
    ),
    _route(
        "POST", "/v1/nodes/{node}/plan", _VIEWER, _READ, plans.plan_node, body=plans.NodePlanBody,
    ),
    _route(
        "PUT", "/v1/nodes/{node}/drain", _OPERATOR, _WRITE, nodes.drain_node,
        body=nodes.DrainBody | None,
    ),
    _route(
        "POST", "/v1/nodes/{node}/drain/progress", _VIEWER, _READ, drains.show_drain,
        body=drains.ProgressBody,
    ),
    _route(
        "PUT", "/v1/nodes/{node}/eligibility", _OPERATOR, _WRITE, nodes.set_eligibility,
        body=nodes.EligibilityBody,
    ),
    _route(
        "PUT", "/v1/nodes/{node}/labels", _OPERATOR, _WRITE, nodes.set_labels, body=dict[str, str],
    ),
    _route("GET", "/v1/nodes/{node}/volumes", _VIEWER, _READ, volumes.list_node_volumes),
    _route("DELETE", "/v1/nodes/{node}/volumes/{name}", _OPERATOR, _WRITE, volumes.remove_volume, "app"),
    _route("GET", "/v1/summary", _VIEWER, _READ, summary.show_summary),
    _route("GET", "/v1/forecast", _VIEWER, _READ, forecast.show_forecast, "brief"),
    _route("GET", "/v1/jobs/{job}/forecast", _VIEWER, _READ, forecast.show_job_forecast),
    _route("GET", "/v1/nodes/{node}/absent", _VIEWER, _READ, forecast.show_absent, "fresh"),
    _route("GET", "/v1/nodes/{node}/gc", _VIEWER, _READ, node_gc.plan_gc),
    _route("POST", "/v1/nodes/{node}/gc", _OPERATOR, _WRITE, node_gc.run_gc),
    _route("GET", "/v1/volumes", _VIEWER, _PAGE, volumes.list_volumes, "retired"),
    _route(
        "POST", "/v1/volumes/recover", _OPERATOR, _WRITE, volumes.recover_volume,
        body=volumes.RecoverBody,
    ),
)  # fmt: skip

_VOLUME_DATA = (
    _route("GET", "/v1/nodes/{node}/volume-space", _VIEWER, _READ, space.show_space, "volumes"),
    _route("GET", "/v1/volumes/set-aside", _VIEWER, _PAGE, operations.list_set_aside),
    _route("GET", "/v1/volumes/{volume}/history", _VIEWER, _READ, operations.show_history),
    _route("GET", "/v1/volumes/{volume}/move", _VIEWER, _READ, operations.plan_move, "node"),
    _route(
        "POST", "/v1/volumes/{volume}/move", _OPERATOR, _WRITE, operations.move_volume,
        body=operations.MoveBody, statuses=(202,),
    ),
    _route(  # A pipeline may back up a database before it migrates it.
        "POST", "/v1/volumes/{volume}/backup", _DEPLOYER, _WRITE, operations.back_up_volume,
        statuses=(202,),
    ),
    _route(
        "GET", "/v1/volumes/{volume}/restore", _VIEWER, _READ, operations.plan_restore, "snapshot",
        "at", "node", "as_name",
    ),
    _route(
        "POST", "/v1/volumes/{volume}/restore", _OPERATOR, _WRITE, operations.restore_volume,
        body=operations.RestoreBody, statuses=(202,),
    ),
    _route("GET", "/v1/volumes/{volume}/verify", _VIEWER, _READ, verifications.show_verification),
    _route(
        "POST", "/v1/volumes/{volume}/verify", _DEPLOYER, _WRITE, verifications.verify_project,
        statuses=(202,),
    ),
    _route(
        "POST", "/v1/volumes/{volume}/copies", _OPERATOR, _WRITE, verifications.start_copy,
        body=verifications.CopyBody, statuses=(202,),
    ),
    _route("GET", "/v1/volumes/{volume}/copies/{copy}", _VIEWER, _READ, verifications.show_copy),
    _route(
        "DELETE", "/v1/volumes/{volume}/copies/{copy}", _OPERATOR, _WRITE, verifications.delete_copy
    ),
    _route("GET", "/v1/volumes/{volume}/failover", _VIEWER, _READ, failovers.plan_failover),
    _route(
        "POST", "/v1/volumes/{volume}/failover", _OPERATOR, _WRITE, failovers.fail_over_volume,
        statuses=(202,),
    ),
    _route("POST", "/v1/volumes/{volume}/ack", _OPERATOR, _WRITE, failovers.acknowledge_failovers),
    _route("GET", "/v1/volumes/{volume}/abandoned", _VIEWER, _READ, salvage.list_abandoned),
    _route(
        "GET", "/v1/volumes/{volume}/salvage", _OPERATOR, _STREAM, salvage.plan_salvage,
        lane=Lane.ARCHIVES,
    ),
    _route(
        "POST", "/v1/volumes/{volume}/salvage", _OPERATOR, _STREAM, salvage.salvage_files,
        lane=Lane.ARCHIVES,
    ),
    _route("GET", "/v1/volumes/{volume}/undo", _VIEWER, _READ, undo.plan_undo),
    _route(
        "POST", "/v1/volumes/{volume}/undo", _OPERATOR, _WRITE, undo.undo_replacement,
        statuses=(202,),
    ),
    _route(
        "GET", "/v1/volumes/{volume}/import", _VIEWER, _READ, archives.plan_import, "node", "size",
    ),
    _route(
        "POST", "/v1/volumes/{volume}/import", _OPERATOR, _WRITE, archives.import_volume,
        body=archives.ImportBody, statuses=(202,),
    ),
    _route(
        "POST", "/v1/volume-operations/{operation}/archive", _OPERATOR, _STREAM,
        archives.upload_archive, lane=Lane.ARCHIVES, body={ARCHIVE_TYPE: bytes},
    ),
    _route(
        "POST", "/v1/volumes/{volume}/export", _OPERATOR, _STREAM, archives.export_volume,
        lane=Lane.ARCHIVES, media=ARCHIVE_TYPE,
    ),
    _route(
        "GET", "/v1/nodes/{node}/compose-volumes", _VIEWER, _READ, adoption.list_compose_volumes,
        "project", "volumes",
    ),
    _route("GET", "/v1/volume-operations", _VIEWER, _PAGE, operations.list_operations),
    _route("GET", "/v1/volume-operations/{operation}", _VIEWER, _READ, operations.show_operation),
    _route(
        "POST", "/v1/volume-operations/{operation}/cancel", _OPERATOR, _WRITE,
        operations.cancel_operation,
    ),
)  # fmt: skip

_TRUST = (
    _route("GET", "/v1/apps", _VIEWER, _PAGE, apps.list_apps),
    _route("POST", "/v1/apps/{name}", _OPERATOR, _WRITE, apps.change_app, body=apps.AppBody),
    _route("GET", "/v1/jobs/{job}/pipeline", _OPERATOR, _READ, apps.plan_pipeline, "previews"),
    _route("GET", "/v1/tokens", _OPERATOR, _PAGE, tokens.list_tokens),
    _route(
        "POST", "/v1/tokens", _OPERATOR, _WRITE, tokens.create_token, body=tokens.TokenBody,
        statuses=(201,), allows_own_node=True,
    ),
    _route("GET", "/v1/tokens/{name}", _OPERATOR, _READ, tokens.show_token),
    _route("DELETE", "/v1/tokens/{name}", _OPERATOR, _WRITE, tokens.remove_token),
    _route("POST", "/v1/sign-in/codes", _VIEWER, _WRITE, sign_in.make_code),
    _route("POST", "/v1/sign-in", _OPEN, _WRITE, sign_in.sign_in, body=sign_in.SignInBody),
    _route("GET", "/v1/cluster/join-tokens", _OPERATOR, _PAGE, join_tokens.list_join_tokens),
    _route(
        "POST", "/v1/cluster/join-tokens", _OPERATOR, _WRITE, join_tokens.create_join_token,
        body=join_tokens.JoinTokenBody, statuses=(201,),
    ),
    _route(
        "DELETE", "/v1/cluster/join-tokens/{name}", _OPERATOR, _WRITE, join_tokens.remove_join_token,
    ),
    _route("POST", "/v1/cluster/rotate-keys", _OPERATOR, _WRITE, keys.rotate_keys),
    _route(
        "POST", "/v1/cluster/revoke-tokens", _OPERATOR, _WRITE, tokens.revoke_tokens,
        body=tokens.RevokeBody,
    ),
    _route("GET", "/v1/cluster/ca", _VIEWER, _READ, keys.show_ca),
    _route(
        "POST", "/v1/cluster/rotate-ca", _OPERATOR, _WRITE, keys.rotate_ca,
        body=keys.RotateBody, statuses=(202, 200), replaces_token=True,
    ),
)  # fmt: skip

_DNS = (
    _route("GET", "/v1/dns", _VIEWER, _PAGE, dns.list_dns_names),
    _route(
        "POST", "/v1/dns/take-over", _OPERATOR, _WRITE, dns.take_over_records, body=dns.TakeOverBody
    ),
)

_NOTIFICATIONS = (
    _route("GET", "/v1/attention", _VIEWER, _READ, notifications.show_attention, "job"),
    _route("GET", "/v1/notifications", _OPERATOR, _PAGE, notifications.list_targets),
    _route(
        "POST",
        "/v1/notifications",
        _OPERATOR,
        _WRITE,
        notifications.add_target,
        body=notifications.TargetBody,
        statuses=(201,),
    ),
    _route("DELETE", "/v1/notifications/{name}", _OPERATOR, _WRITE, notifications.remove_target),
    _route("POST", "/v1/notifications/{name}/test", _OPERATOR, _WRITE, notifications.test_target),
)


def _stored_routes(kind: StoredKind) -> tuple[Route, ...]:
    # Any user who can run a job can read that job's secrets, so requiring a role higher than
    # deployer would add no protection.
    noun = f"/v1/{kind.value}s"
    named = f"{noun}/{{name}}"
    options = ("except", "confidential") if kind is StoredKind.CONFIG else ("except",)
    return (
        _route("GET", noun, _VIEWER, _PAGE, secrets_and_configs.list_all(kind)),
        _route(
            "POST", noun, _DEPLOYER, _WRITE, secrets_and_configs.make(kind), *options, versioned=True,
            body=secrets_and_configs.NamedBody, statuses=(201, 200),
        ),
        _route("GET", named, _VIEWER, _READ, secrets_and_configs.show(kind)),
        _route(
            "PUT", named, _DEPLOYER, _WRITE, secrets_and_configs.put(kind), *options, versioned=True,
            body=secrets_and_configs.BODY, statuses=(201, 200),
        ),
        _route("DELETE", named, _DEPLOYER, _WRITE, secrets_and_configs.remove(kind)),
    )  # fmt: skip


_STORED = (
    *_stored_routes(StoredKind.SECRET),
    _route(  # Viewers may not compare secrets, because that would let them guess secret values.
        "POST", "/v1/secrets/{name}/compare", _DEPLOYER, _READ, secrets_and_configs.compare_secret,
        body=secrets_and_configs.BODY,
    ),
    *_stored_routes(StoredKind.CONFIG),
    _route(
        "GET", "/v1/configs/{name}/value", _VIEWER, _READ, secrets_and_configs.show_config_value, "version",
        media=_BYTES,
    ),
)  # fmt: skip

_IMAGES = (
    _route("GET", "/v1/images", _VIEWER, _PAGE, images.list_images),
    # Image names contain slashes, as in shop/web:1.
    _route("GET", "/v1/images/{image:.+}", _VIEWER, _READ, images.show_image),
    _route("DELETE", "/v1/images/{image:.+}", _DEPLOYER, _WRITE, images.remove_image),
)

_PEERS = (
    _route("POST", "/v1/internal/join", _NODE, _PEER, internal.join),
    _route(
        "GET", "/v1/internal/log", _NODE, _PEER, internal.log, "node", "member", "after", "term",
        "office", "snapshot", "offset", "wait_ms",
    ),
    _route("POST", "/v1/internal/remove_vote", _NODE, _PEER, internal.remove_vote),
    _route("POST", "/v1/internal/transfer", _NODE, _PEER, internal.transfer),
    _route("GET", "/v1/internal/progress", _NODE, _PEER, internal.progress),
    _route("GET", "/v1/internal/cpu", _NODE, _PEER, internal.cpu_samples),
    _route("POST", "/v1/internal/heartbeat", _NODE, _PEER, internal.heartbeat),
    _route("GET", "/v1/internal/state", _NODE, _PEER, raft_snapshot.save_state),
    _route("POST", "/v1/internal/cluster_key", _NODE, _PEER, internal.cluster_key),
    _route("GET", "/v1/internal/blobs/{digest}", _NODE, _PEER, internal_images.send, "first"),
    _route(
        "GET", "/v1/internal/tasks/{task}/image", _NODE, _PEER, internal_images.send_task_image, "have",
        "compare",
    ),
    _route("GET", "/v1/internal/images/{digest}", _NODE, _PEER, internal_images.send_pinned, "app"),
    _route("GET", "/v1/internal/blobs/{digest}/size", _NODE, _PEER, internal_images.size),
    _route("POST", "/v1/internal/blobs/{digest}/source", _NODE, _PEER, internal_images.source),
    _route("POST", "/v1/internal/blobs/{digest}/hold", _NODE, _PEER, internal_images.hold),
    _route(
        "GET", "/v1/internal/snapshots", _NODE, _PEER, snapshots.list_snapshots, "volume",
        "snapshot", "min_index",
    ),
    # A joining host has no credentials yet, so these routes are public and their responses carry
    # their own proof of authenticity.
    _route("GET", "/v1/internal/bootstrap", _OPEN, _PEER, internal.bootstrap, "nonce"),
    _route("GET", "/v1/internal/ca", _OPEN, _PEER, internal.ca),
    _route("POST", "/v1/internal/call-back", _OPEN, _PEER, internal.call_back),
    _route("POST", "/v1/internal/enrol", _OPEN, _PEER, internal.enrol),
)  # fmt: skip

_BOOK = (
    _route(
        "POST", "/tasks", _DEPLOYER, _WRITE, book.add_book_task, body=dict[str, object],
        statuses=(201,),
    ),
    _route("GET", "/tasks", _VIEWER, _READ, book.list_book_tasks),
    _route("DELETE", "/tasks/{task}", _DEPLOYER, _WRITE, book.remove_book_task, statuses=(204,)),
    _route("GET", "/nodes", _VIEWER, _READ, book.list_book_nodes),
    _route("GET", "/stats", _VIEWER, _READ, book.show_book_stats),
)  # fmt: skip

_DASHBOARD = (
    _route("GET", "/", _OPEN, _PLAIN, dashboard.go_to_dashboard),
    _route("GET", "/ui", _OPEN, _PLAIN, dashboard.go_to_dashboard),
    _route("GET", "/ui/", _OPEN, _PLAIN, dashboard.show_page),
    _route("GET", "/ui/{path:.+}", _OPEN, _PLAIN, dashboard.show_file),
)

# Literal paths (/v1/jobs/validate, /v1/jobs/plan) must come before patterns that would also match
# them.
ROUTES: tuple[Route, ...] = (
    *_CLUSTER,
    *_JOBS,
    *_DEPLOYMENTS,
    *_TASKS,
    *_NODES,
    *_VOLUME_DATA,
    *_TRUST,
    *_DNS,
    *_NOTIFICATIONS,
    *_STORED,
    *_IMAGES,
    *_PEERS,
    *_BOOK,
    *_DASHBOARD,
    *REGISTRY_ROUTES,
)
