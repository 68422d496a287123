"""The API client, with one method per route that the CLI uses.

Responses are decoded into the types in cube.model.views. The client is synchronous and uses
http.client, so that short-lived commands need not import asyncio or aiohttp. All methods may raise
ApiProblem or NoAgent.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote

import msgspec

from cube.client.base import JSON, TOML, given
from cube.client.dns import DnsClient
from cube.client.errors import ApiProblem
from cube.client.logs import read_log_lines
from cube.client.notifications import NotificationClient
from cube.client.streams import StreamedEvent, read_events, read_output
from cube.client.transport import Request, random_key
from cube.client.volumes import VolumeClient
from cube.model.views.access import (
    JoinTokenMade,
    JoinTokenView,
    SignInCode,
    TokenChanged,
    TokenMade,
    TokenRemoved,
    TokenView,
)
from cube.model.views.answers import Page
from cube.model.views.apps import AppView, PipelineView
from cube.model.views.belongings import BelongingsView, JobPurged
from cube.model.views.cluster import (
    CaView,
    KeyRotation,
    RaftView,
    RebalanceStarted,
    RebalanceView,
    SettingsChanged,
    SettingsView,
    StatusView,
)
from cube.model.views.dry_runs import JobPlanView, NodePlanView, PreparedJob
from cube.model.views.failures import FailuresView
from cube.model.views.forecast import ForecastView, JobRisksView
from cube.model.views.health import HealthBody, HealthView
from cube.model.views.images import ImageRemoved, ImageView, RepositoryView
from cube.model.views.jobs import DeploymentView, JobChanged, JobVersionView, JobView, RunTriggered
from cube.model.views.node_gc import GcDoneView, GcPlanView
from cube.model.views.nodes import DrainView, NodeChanged, NodeRemoved, NodeStatsView, NodeView
from cube.model.views.notifications import AttentionView
from cube.model.views.services import ServiceView
from cube.model.views.stored import SecretCompared, StoredChanged, StoredRemoved, StoredView
from cube.model.views.summary import SummaryView
from cube.model.views.tasks import LogLine, TaskChanged, TaskSignalled, TaskView
from cube.model.views.volumes import NodeVolumes, VolumeRecovered, VolumeRemoved, VolumeView
from cube.model.views.why import WhyView

if TYPE_CHECKING:
    from cube.client.conversation import ExecSession
    from cube.client.registry import ClusterRegistry
    from cube.client.tunnel import Tunnel
    from cube.model.sessions import ExecOrder

SETTINGS_TIMEOUT_S = 120.0  # the agent may test a DNS provider, with four slow calls


class Client(DnsClient, NotificationClient, VolumeClient):
    # Cluster operations

    def status(self) -> StatusView:
        return self._get("/v1/status", StatusView)

    def attention(self, job: str = "") -> AttentionView:
        """List the problems of the cluster, or those that concern one job."""
        return self._get("/v1/attention", AttentionView, given(job=job))

    def is_alive(self) -> bool:
        """Return True if the agent's liveness check passes. Raise NoAgent if it is unreachable."""
        try:
            self._transport.send(Request("GET", "/v1/livez", fresh=False))
        except ApiProblem as problem:
            if problem.status == 503:
                return False
            raise
        return True

    def raft(self) -> RaftView:
        return self._get("/v1/raft", RaftView)

    def transfer_leadership(self, node: str = "") -> RaftView:
        """Transfer leadership to the node with the given id, id prefix or name.

        If `node` is empty, any up-to-date voter is chosen.
        """
        body = {"node": node} if node else {}
        return self._write_json("POST", "/v1/raft/transfer", RaftView, body)

    def save_state(self) -> Iterator[bytes]:
        """Stream a state snapshot (cube.model.encoding.saved_state) in chunks of arbitrary size.

        Raise StreamBroken if the stream is interrupted.
        """
        request = Request("POST", "/v1/raft/snapshot", fresh=False)
        return read_output(self._transport, request, follow=False)

    def services(self, job: str = "") -> list[ServiceView]:
        return self._all("/v1/services", Page[ServiceView], job=job)

    def events(
        self,
        topics: Sequence[str] = (),
        since: str = "",
        *,
        tail: int | None = None,
        follow: bool = True,
    ) -> Iterator[StreamedEvent]:
        """Yield the events after `since`, or the last `tail` stored events.

        If `follow` is True, keep yielding new events forever, failing over to other agents as
        needed.
        """
        query = given(topic=",".join(topics), since=since)
        query |= {} if tail is None else {"tail": str(tail)}
        query |= {} if follow else {"follow": "0"}
        request = Request("GET", "/v1/events", query, fresh=False)
        return read_events(self._transport, request, follow=follow)

    # Tokens and applications

    def tokens(self) -> list[TokenView]:
        return self._all("/v1/tokens", Page[TokenView])

    def create_token(
        self, role: str, lifetime: str | None, description: str, app: str = ""
    ) -> TokenMade:
        body = {"role": role, "lifetime": lifetime, "description": description, "app": app}
        return self._write_json("POST", "/v1/tokens", TokenMade, body)

    def apps(self) -> list[AppView]:
        return self._all("/v1/apps", Page[AppView])

    def change_app(self, app: str, action: str, names: tuple[str, ...]) -> AppView:
        body = {"action": action, "names": names}
        return self._write_json("POST", f"/v1/apps/{_quote_segment(app)}", AppView, body)

    def plan_pipeline(self, job: str, previews: str) -> PipelineView:
        return self._get(_job(job, "/pipeline"), PipelineView, {"previews": previews})

    def remove_token(self, id_: str) -> TokenRemoved:
        return self._write("DELETE", f"/v1/tokens/{_quote_segment(id_)}", TokenRemoved)

    def sign_in_code(self) -> SignInCode:
        """Create a browser sign-in code for the agent at `address`, or the dashboard's site."""
        return self._write("POST", "/v1/sign-in/codes", SignInCode)

    # Secrets and configs

    def stored(self, kind: str) -> list[StoredView]:
        """List the stored secrets or configs, depending on whether the kind is "secret" or "config"."""
        return self._all(f"/v1/{kind}s", Page[StoredView])

    def stored_path(self, kind: str, name: str) -> str:
        return f"/v1/{kind}s/{_quote_segment(name)}"

    def stored_value(self, kind: str, name: str) -> StoredView:
        return self._get(self.stored_path(kind, name), StoredView)

    def config_value(self, name: str, version: int | None = None) -> bytes:
        """Return the value of a config at the given version, which defaults to the newest."""
        query = {} if version is None else {"version": str(version)}
        return self.read_raw(self.stored_path("config", name) + "/value", **query)

    def store(
        self,
        kind: str,
        name: str,
        value: bytes,
        version: int | None = None,
        except_job: str = "",
        *,
        is_confidential: bool = False,
    ) -> StoredChanged:
        """Store a new version of a secret or config.

        If `version` is given and is not the current version, raise ApiProblem 412. A `version` of 0
        means that the secret or config must not exist yet. The job `except_job` is not redeployed,
        because the caller is about to submit it. Viewers cannot read a confidential config.
        """
        headers = {"Content-Type": "application/octet-stream", **_precondition(version)}
        path = self.stored_path(kind, name)
        query = given(**{"except": except_job})
        if is_confidential:
            query["confidential"] = "1"
        return self._write("PUT", path, StoredChanged, value, headers, query)

    def compare_secret(self, name: str, value: bytes) -> SecretCompared:
        path = f"{self.stored_path('secret', name)}/compare"
        return self._plan(path, SecretCompared, value, "application/octet-stream")

    def remove_stored(self, kind: str, name: str) -> StoredRemoved:
        return self._write("DELETE", self.stored_path(kind, name), StoredRemoved)

    def join_tokens(self) -> list[JoinTokenView]:
        return self._all("/v1/cluster/join-tokens", Page[JoinTokenView])

    def create_join_token(
        self, lifetime: str | None, uses: int | None, description: str, *, rotate: bool
    ) -> JoinTokenMade:
        """Create a join token.

        If `lifetime` is None, the token never expires. If `uses` is None, it can be used any number
        of times.
        """
        body = {"lifetime": lifetime, "uses": uses, "description": description, "rotate": rotate}
        return self._write_json("POST", "/v1/cluster/join-tokens", JoinTokenMade, body)

    def remove_join_token(self, id_: str) -> TokenChanged:
        return self._write("DELETE", f"/v1/cluster/join-tokens/{_quote_segment(id_)}", TokenChanged)

    def settings(self) -> SettingsView:
        return self._get("/v1/cluster/settings", SettingsView)

    def health(self, request: HealthBody) -> HealthView:
        return self._plan("/v1/cluster/health", HealthView, msgspec.json.encode(request), JSON)

    def change_settings(self, changes: Mapping[str, str | bool | int]) -> SettingsChanged:
        path = "/v1/cluster/settings"
        return self._write_json("PUT", path, SettingsChanged, dict(changes), SETTINGS_TIMEOUT_S)

    def rebalance_plan(self) -> RebalanceView:
        return self._get("/v1/rebalance", RebalanceView)

    def start_rebalance(self) -> RebalanceStarted:
        return self._write("POST", "/v1/rebalance", RebalanceStarted)

    def rotate_keys(self) -> KeyRotation:
        return self._write("POST", "/v1/cluster/rotate-keys", KeyRotation)

    @property
    def ca_ids(self) -> tuple[str, ...]:
        """Return the ids of the CAs that the cluster trusts, newest first, as of the last response."""
        return self._transport.ca_ids

    def ca(self) -> CaView:
        return self._get("/v1/cluster/ca", CaView)

    def rotate_ca(self, reason: str = "", *, revoke_tokens: bool = False) -> CaView:
        body = {"reason": reason, "revoke_tokens": revoke_tokens}
        return self._write_json("POST", "/v1/cluster/rotate-ca", CaView, body)

    # Job operations

    def jobs(self, type_: str = "", status: str = "") -> list[JobView]:
        return self._all("/v1/jobs", Page[JobView], type=type_, status=status)

    def job(self, name: str) -> JobView:
        return self._get(_job(name), JobView)

    def submit(
        self,
        data: bytes,
        content_type: str = TOML,
        expected_version: int | None = None,
        format_: str = "",
        origin: str = "",
        *,
        project: str = "",
        adopt: Sequence[str] = (),
        upgrade: bool = False,
        trust_roles: str = "",
        commit: str = "",
        note_ids: Sequence[str] = (),
        pull: bool = False,
    ) -> JobChanged:
        """Create or update a job.

        If `expected_version` is given, raise ApiProblem 412 unless the job is at that version; 0
        means that the job must not exist. `format_` is "compose" if `data` was converted from a
        compose file. `origin` is described in cube.model.origin. `adopt` names the volumes of the
        Compose `project` to take over. `upgrade` allows a major upgrade of PostgreSQL. `pull` asks
        for the images that the job's external tags have now.
        """
        headers = {"Content-Type": content_type, **_precondition(expected_version)}
        query = given(format=format_, origin=origin, project=project, adopt=",".join(adopt))
        query |= given(upgrade="1" if upgrade else "", trust_roles=trust_roles, commit=commit)
        query |= given(notes=",".join(note_ids), pull="1" if pull else "")
        return self._write("POST", "/v1/jobs", JobChanged, data, headers, query)

    def update(
        self, tree: Mapping[str, object], expected_version: int, image: str = ""
    ) -> JobChanged:
        """Submit an edited spec for a job, keeping the job's origin.

        If `image` is given, its tag is resolved again even if the spec already named it. Raise
        ApiProblem 412 if the job is no longer at `expected_version`.
        """
        headers = {"Content-Type": JSON, **_precondition(expected_version)}
        # msgspec would encode NaN as null, which the API treats as the default value. Send the
        # invalid number itself so that the API can reject it.
        data = json.dumps(tree).encode()
        return self._write(
            "POST", "/v1/jobs", JobChanged, data, headers, given(edit="1", image=image)
        )

    def submit_book_task(self, data: bytes) -> bytes:
        """Submit a task through the compatibility API (`POST /tasks`) and return the raw response.

        The request and the response use the format of the book "Build an Orchestrator in Go". The
        task becomes a single-task job.
        """
        headers = {"Content-Type": JSON, "Idempotency-Key": random_key()}
        return self._transport.send(Request("POST", "/tasks", body=data, headers=headers)).body

    def plan_job(
        self,
        data: bytes,
        content_type: str = TOML,
        stored: Sequence[str] = (),
        *,
        is_update: bool = False,
        image: str = "",
        project: str = "",
        pull: bool = False,
    ) -> JobPlanView:
        """Return the changes that `submit` would make, or that `update` would make if `image` is given.

        `stored` lists the secrets and configs (as KIND/NAME) that would be updated beforehand.
        `project` is set if `data` was converted from a compose file.
        """
        query = given(stored=",".join(stored), edit="1" if is_update else "", image=image)
        query |= given(project=project, pull="1" if pull else "")
        return self._plan("/v1/jobs/plan", JobPlanView, data, content_type, query)

    def prepare_job(
        self,
        data: bytes,
        content_type: str = JSON,
        *,
        origin: str = "",
        project: str = "",
        format_: str = "",
        inputs_changed: bool = False,
        stored: Sequence[str] = (),
        image: str = "",
        pull: bool = False,
    ) -> PreparedJob:
        """Return what to ask before submitting a job.

        With `project`, the nodes are searched for the data of that Docker Compose project. With
        `image`, the job is an edit that names this image, as in `update`.
        """
        query = given(origin=origin, project=project, inputs_changed="1" if inputs_changed else "")
        query |= given(format=format_, stored=",".join(stored), pull="1" if pull else "")
        query |= given(edit="1" if image else "", image=image)
        return self._plan("/v1/jobs/prepare", PreparedJob, data, content_type, query)

    def delete_job(self, name: str) -> JobChanged:
        return self._write("DELETE", _job(name), JobChanged)

    def belongings(self, name: str) -> BelongingsView:
        return self._get(_job(name, "/belongings"), BelongingsView, {"consistent": "1"})

    def purge_job(self, name: str, version: int, keys: list[str]) -> JobPurged:
        body = {"version": version, "keys": keys}
        return self._write_json("POST", _job(name, "/purge"), JobPurged, body)

    def scale(self, name: str, group: str, count: int) -> JobChanged:
        body = {"group": group, "count": count}
        return self._write_json("POST", _job(name, "/scale"), JobChanged, body)

    def restart_job(self, name: str, group: str = "") -> JobChanged:
        return self._write("POST", _job(name, "/restart"), JobChanged, query=given(group=group))

    def roll_back(self, name: str, version: int | None = None) -> JobChanged:
        return self._write_json("POST", _job(name, "/rollback"), JobChanged, {"version": version})

    def stop_job(self, name: str) -> JobChanged:
        return self._write("POST", _job(name, "/stop"), JobChanged)

    def start_job(self, name: str) -> JobChanged:
        return self._write("POST", _job(name, "/start"), JobChanged)

    def trigger(self, name: str, group: str = "") -> RunTriggered:
        return self._write("POST", _job(name, "/run"), RunTriggered, query=given(group=group))

    def versions(self, name: str) -> list[JobVersionView]:
        return list(self._get(_job(name, "/versions"), Page[JobVersionView]).items)

    def why(self, name: str) -> WhyView:
        return self._get(_job(name, "/why"), WhyView)

    # Deployment operations

    def deployments(self, job: str = "", latest: bool = False) -> list[DeploymentView]:
        """List deployments. If `latest` is True, return only each job's newest deployment."""
        given = {"latest": "1"} if latest else {}
        return self._all("/v1/deployments", Page[DeploymentView], job=job, **given)

    def deployment(self, name: str) -> DeploymentView:
        """Return the deployment with the given id, or the newest deployment of the named job."""
        return self._get(_deployment(name), DeploymentView)

    def steer(self, name: str, action: str) -> DeploymentView:
        """Promote, pause, resume or fail a deployment, according to `action`."""
        return self._write("POST", f"{_deployment(name)}/{action}", DeploymentView)

    # Task operations

    def tasks(
        self,
        job: str = "",
        group: str = "",
        node: str = "",
        state: str = "",
        *,
        one_offs: bool = False,
    ) -> list[TaskView]:
        """List the tasks that match the filters. `state` may be a comma-separated list.

        One-off tasks are included only with `one_offs` or `node`.
        """
        path = "/v1/tasks"
        found = self._all(path, Page[TaskView], job=job, group=group, node=node, state=state)
        return [task for task in found if one_offs or node or not task.one_off]

    def start_one_off(
        self,
        job: str,
        group: str,
        command: Sequence[str],
        entrypoint: Sequence[str],
        *,
        slot: int,
        attach: bool,
        time_limit: str | None = None,
        tool: Mapping[str, object] | None = None,
    ) -> TaskView:
        body: dict[str, object] = {"command": command, "entrypoint": entrypoint}
        body |= {"slot": slot, "attach": attach}
        if tool is not None:
            body["tool"] = tool
        if time_limit is not None:
            body["time_limit"] = time_limit
        return self._write_json("POST", _job(job, "/tasks"), TaskView, {"group": group, **body})

    def task(self, task: str) -> TaskView:
        """Return the task with the given id, unique id prefix or name."""
        return self._get(_task(task), TaskView)

    def stop_task(self, task: str) -> TaskChanged:
        return self._write("DELETE", _task(task), TaskChanged)

    def restart_task(self, task: str) -> TaskChanged:
        return self._write("POST", _task(task, "/restart"), TaskChanged)

    def signal_task(self, task: str, signal: str) -> TaskSignalled:
        return self._write_json("POST", _task(task, "/signal"), TaskSignalled, {"signal": signal})

    def logs(
        self,
        task: str,
        *,
        streams: Sequence[str] = (),
        tail: int | None = None,
        since: str = "",
        follow: bool = False,
        timestamps: bool = False,
    ) -> Iterator[bytes]:
        """Stream a task's output in chunks of arbitrary size.

        Raise StreamBroken if the stream is interrupted.
        """
        query = given(
            stream=",".join(streams),
            tail="" if tail is None else str(tail),
            since=since,
            follow="1" if follow else "",
            timestamps="1" if timestamps else "",
        )
        return read_output(self._transport, Request("GET", _task(task, "/logs"), query), follow)

    def quote(self, task: str) -> bytes:
        """Return a task's last lines, with its secrets and passwords hidden."""
        request = Request("GET", _task(task, "/logs"), given(format="quote"))
        return b"".join(read_output(self._transport, request, False))

    def task_log_lines(self, task: str, *, follow: bool, **filters: str) -> Iterator[list[LogLine]]:
        """Stream a task's output in batches of lines. `filters` are query parameters."""
        query = given(format="json", follow="1" if follow else "", **filters)
        return read_log_lines(self._transport, Request("GET", _task(task, "/logs"), query), follow)

    def failures(self, job: str) -> FailuresView:
        return self._get(_job(job, "/failures"), FailuresView)

    def job_log_lines(self, job: str, *, follow: bool, **filters: str) -> Iterator[list[LogLine]]:
        """Stream the merged output of a job's tasks. `filters` are query parameters."""
        flag = "1" if follow else ""
        query = given(follow=flag, until_done=flag, **filters)
        return read_log_lines(self._transport, Request("GET", _job(job, "/logs"), query), follow)

    def request_lines(self, job: str, *, follow: bool, **filters: str) -> Iterator[list[LogLine]]:
        """Stream the requests to a job's sites. `filters` are query parameters."""
        query = given(follow="1" if follow else "", **filters)
        return read_log_lines(
            self._transport, Request("GET", _job(job, "/requests"), query), follow
        )

    def exec(self, task: str, order: ExecOrder) -> ExecSession:
        """Start a command in a task and return its session, which the caller must close."""
        from cube.client.conversation import connect

        return connect(self._transport, _task(task, "/exec"), order)

    def tunnel(self, task: str, port: str, *, is_dry_run: bool = False) -> Tunnel:
        """Connect to a port of a task or of JOB.GROUP. The caller must close the tunnel."""
        from cube.client.conversation import upgrade
        from cube.client.tunnel import Tunnel

        path = _task(task, f"/ports/{quote(port, safe='')}")
        return Tunnel(*upgrade(self._transport, path, {"dry_run": "1"} if is_dry_run else {}))

    # Node operations

    def nodes(self) -> list[NodeView]:
        return self._all("/v1/nodes", Page[NodeView])

    def node(self, node: str) -> NodeView:
        """Return the node with the given id, unique id prefix or name."""
        return self._get(_node(node), NodeView)

    def volumes(self, *, retired: bool = False) -> list[VolumeView]:
        """Return the volumes of all slots, or the volumes that jobs no longer use if `retired` is True."""
        return self._all("/v1/volumes", Page[VolumeView], retired="1" if retired else "")

    def node_volumes(self, node: str) -> NodeVolumes:
        """Return the volumes that exist on a node's disk."""
        return self._get(_node(node, "/volumes"), NodeVolumes)

    def remove_volume(self, node: str, name: str) -> VolumeRemoved:
        path = f"/volumes/{quote(name, safe='')}"
        return self._write("DELETE", _node(node, path), VolumeRemoved)

    def recover_volume(self, name: str, node: str, lost_with: str = "") -> VolumeRecovered:
        """Record that the data of a lost volume is now on `node`.

        If no node is given, the volume is recreated without its data.
        """
        body = {"name": name, "node": node, "empty": not node, "lost_with": lost_with}
        return self._write_json("POST", "/v1/volumes/recover", VolumeRecovered, body)

    def images(self) -> list[ImageView]:
        """List the images stored in the cluster, grouped by repository, newest first."""
        return self._all("/v1/images", Page[ImageView])

    def image(self, name: str) -> RepositoryView:
        """Return an image repository.

        If `name` includes a tag or digest, the result contains only that image.
        """
        return self._get(_image(name), RepositoryView)

    def remove_image(self, name: str) -> ImageRemoved:
        return self._write("DELETE", _image(name), ImageRemoved)

    def gc_plan(self, node: str) -> GcPlanView:
        return self._get(_node(node, "/gc"), GcPlanView)

    def run_gc(self, node: str) -> GcDoneView:
        return self._write("POST", _node(node, "/gc"), GcDoneView)

    def node_stats(self, node: str) -> NodeStatsView:
        return self._get(_node(node, "/stats"), NodeStatsView)

    def remove_node(
        self, node: str, *, compromised: bool = False, keep_tokens: bool = False
    ) -> NodeRemoved:
        query = {"compromised": "1", "keep_tokens": str(int(keep_tokens))} if compromised else None
        return self._write("DELETE", _node(node), NodeRemoved, query=query)

    def forecast(self, *, is_brief: bool = False) -> ForecastView:
        """Return the effects of losing any one host, or only the verdict."""
        return self._get("/v1/forecast", ForecastView, {"brief": "1"} if is_brief else None)

    def summary(self) -> SummaryView:
        return self._get("/v1/summary", SummaryView)

    def job_risks(self, job: str) -> JobRisksView:
        return self._get(_job(job, "/forecast"), JobRisksView)

    def plan_node(self, node: str, action: str, deadline: str = "5m") -> NodePlanView:
        """Return the effects of draining or losing a node. `action` is "drain" or "lose"."""
        data = msgspec.json.encode({"action": action, "deadline": deadline})
        return self._plan(_node(node, "/plan"), NodePlanView, data, JSON)

    def losses_of(self, node: str, action: str, **fields: object) -> tuple[str, ...]:
        """Return the protection that data would lose. `action` is "cordon", "label" or "remove"."""
        data = msgspec.json.encode({"action": action, **fields})
        return self._plan(_node(node, "/plan"), NodePlanView, data, JSON).losses

    def drain(self, node: str, deadline: str | float) -> NodeChanged:
        return self._write_json("PUT", _node(node, "/drain"), NodeChanged, {"deadline": deadline})

    def drain_progress(self, node: str, seen: Mapping[str, bool], min_index: int = 0) -> DrainView:
        data = msgspec.json.encode({"seen": seen})
        query = {"min_index": str(min_index)}
        return self._plan(_node(node, "/drain/progress"), DrainView, data, JSON, query)

    def end_drain(self, node: str) -> NodeChanged:
        return self._write_json("PUT", _node(node, "/drain"), NodeChanged, None)

    def set_eligible(self, node: str, eligible: bool) -> NodeChanged:
        return self._write_json(
            "PUT", _node(node, "/eligibility"), NodeChanged, {"eligible": eligible}
        )

    def set_labels(self, node: str, labels: Mapping[str, str]) -> NodeChanged:
        return self._write_json("PUT", _node(node, "/labels"), NodeChanged, dict(labels))

    # Image operations

    def registry(self) -> ClusterRegistry:
        """Return a client for the cluster's image registry, for use by a single thread."""
        from cube.client.registry import ClusterRegistry

        return ClusterRegistry(self._transport)


def _quote_segment(text: str) -> str:
    return quote(text, safe="")


def _job(name: str, rest: str = "") -> str:
    return f"/v1/jobs/{_quote_segment(name)}{rest}"


def _deployment(name: str) -> str:
    return f"/v1/deployments/{_quote_segment(name)}"


def _task(task: str, rest: str = "") -> str:
    return f"/v1/tasks/{_quote_segment(task)}{rest}"


def _image(name: str) -> str:
    return f"/v1/images/{quote(name, safe='/:@')}"


def _node(node: str, rest: str = "") -> str:
    return f"/v1/nodes/{_quote_segment(node)}{rest}"


def _precondition(expected_version: int | None) -> dict[str, str]:
    if expected_version is None:
        return {}
    return (
        {"If-None-Match": "*"} if expected_version == 0 else {"If-Match": f'"{expected_version}"'}
    )
