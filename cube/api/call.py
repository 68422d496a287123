"""The context through which a handler reads the state and proposes writes.

`Api` holds the objects shared by all requests to a node, and `Call` represents one request. Neither
depends on any particular route.
"""

import asyncio
import contextlib
import enum
import hashlib
import itertools
import re
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Any

import msgspec
from aiohttp import ClientSession, web

import cube
from cube.api.errors import Problem, did_you_mean, refused
from cube.api.limits.fair_queue import QUEUED_PLANS_MAX, READING_BYTES_MAX, FairQueue
from cube.api.limits.latest import Latest
from cube.api.limits.shares import Lane, Shares
from cube.api.limits.tool_slots import ToolSlots
from cube.api.local_view import LocalView
from cube.api.lookup import NodesAt, nodes_by_member, nodes_in_order
from cube.api.query import flag, integer
from cube.api.recorded_metrics import RecordedMetrics
from cube.api.render_tasks import RenderedTasks
from cube.api.security import audit
from cube.api.security.app_scope import role_for_apps, view_for
from cube.api.security.auth import (
    Access,
    CallerKind,
    Identity,
    Role,
    check_node,
    recheck_access,
    share_of,
)
from cube.api.security.browsers import NodePages
from cube.api.security.sign_in_codes import SignInCodes
from cube.api.security.tunnel_audit import RecentTunnels
from cube.api.security.viewer_scope import ViewerStates
from cube.api.slots import JobSlots, SlotsOfJobs, slots_of_job_fast
from cube.model.cluster import ClusterState, Job
from cube.model.commands import Body
from cube.model.derived import Derived
from cube.model.diagnostics.forecast import Forecast
from cube.model.errors import Unavailable
from cube.model.ids import CommandId, TaskId
from cube.model.logins import ReadSecret
from cube.model.outcome import Rejected
from cube.model.security.apps import App, NameKind
from cube.model.security.audit import AuditNote
from cube.model.security.redaction import HIDDEN
from cube.model.security.trust import TOKEN_USE_STEP_MS
from cube.model.storage.repository import directory_of
from cube.model.units import parse_duration_ms
from cube.ports.blobs import ClusterBlobs
from cube.ports.clock import Clock
from cube.ports.cluster import Cluster, Peers, Proposed, SealSecret, TokenIssuer
from cube.ports.diagnosis import Diagnosis
from cube.ports.notify import Sender
from cube.ports.site_traffic import LocalTraffic
from cube.ports.volumes import LocalVolumes
from cube.sites.core.dns_interface import DnsProvider

JSON = "application/json"
# jobs with at most this many slots and tasks are processed on the event loop (about 20 ms)
INLINE_SLOTS_MAX = 4_000
# number of recent blob uploads to remember; enough for five images of the maximum size
SENT_BLOBS_MAX = 10_000
# maximum number of cached diff ids; the cache avoids unpacking a base layer on every push
DIFF_IDS_MAX = 10_000
# number of requests that may list volumes, measure them, or read the backups at the same time;
# operators have as many slots again
VOLUME_TOOLS_MAX = 2
# matches an Idempotency-Key; allows enough characters for a UUID and a prefix
_KEY = re.compile(r"[\x21-\x7e]{1,128}")
_VERSION = re.compile(r'"(\d{1,15})"')


class ApiSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The API's limits and timeouts. Times are in milliseconds."""

    body_bytes_max: int = 1 << 20  # jobs in JSON have a limit of their own
    body_timeout_ms: int = 30_000  # a slow sender must not keep a request open forever
    requests_max: int = 256  # maximum number of concurrent requests, not counting streams
    # concurrency limit for each class of long-lived request (see Lane)
    streams_max: int = 256
    barrier_timeout_ms: int = 5_000
    min_index_timeout_ms: int = 10_000
    wait_ms_default: int = 30_000
    wait_ms_max: int = 300_000
    # maximum connections to other nodes for job logs; each stream needs one connection per node
    log_hops_max: int = 1_024
    # maximum number of job log requests that each buffer more than SMALL_TAIL_BYTES of past output
    log_tails_max: int = 32
    # keep-alive interval for event streams, since proxies close connections that are idle for a
    # minute
    heartbeat_ms: int = 15_000
    # how long a stream in follow mode waits for its first output, so that an early failure can
    # still be sent as an error response
    first_chunk_ms: int = 250
    stream_poll_ms: int = 1_000  # how often a stream checks whether its client has disconnected
    stream_write_ms: int = 30_000  # a client that reads nothing for this long is disconnected
    connect_timeout_ms: int = 3_000  # timeout for connecting to other nodes
    # number of image versions kept per repository ([images] keep_versions)
    image_versions: int = 10


class Kind(enum.StrEnum):
    """The way in which a route uses the cluster state.

    This determines the route's standard parameters and limits.
    """

    # the route does not need a cluster, so it works even before the node has joined one
    PLAIN = "plain"
    READ = "read"  # a read; accepts the `consistent`, `min_index`, `index` and `wait` parameters
    # a paginated read; accepts `limit` and `cursor` in addition to the read parameters
    PAGE = "page"
    WRITE = "write"  # a write; accepts an Idempotency-Key header
    STREAM = "stream"  # a long-lived stream; accepts the `min_index` parameter
    PEER = "peer"  # a request from another node; never rejected because of load


READ_PARAMETERS = frozenset({"consistent", "min_index", "index", "wait"})
PAGE_PARAMETERS = frozenset({"limit", "cursor"})


class Reply[View](web.Response):
    """A response whose body is a `View` encoded as JSON.

    The type parameter lets the type checker verify handlers. cube.api.openapi.document also
    publishes it as the response schema.
    """


Answer = Callable[["Call"], Awaitable[web.StreamResponse]]


class Route(msgspec.Struct, frozen=True):
    """The definition of one API route.

    `query` lists the route's own parameters. `versioned` means that the route honours If-Match and
    If-None-Match. `lane` selects the concurrency limit for the route's requests, except that
    blocking queries always use WAITS.

    cube.api.openapi reads the docstring and return type of `answer`, and three more fields. `body`
    is the type of the JSON body, or a mapping from media types to types. `statuses` lists the
    success codes. `media` is the media type of a response other than a Reply, with alternatives
    joined by " or ".
    """

    method: str
    path: str
    role: Role
    kind: Kind
    answer: Answer
    query: frozenset[str] = frozenset()
    versioned: bool = False
    lane: Lane = Lane.REQUESTS
    # ignore unknown query parameters, as some external specifications require
    any_query: bool = False
    # also admit whoever holds this node's key, and with it the cluster's keys, without a token
    allows_own_node: bool = False
    replaces_token: bool = False  # the request may revoke the token that it was sent with
    # with `format=prometheus`, the route returns only scrape targets
    is_discovery: bool = False
    body: Any = None
    statuses: tuple[int, ...] = (200,)
    media: str = ""

    @property
    def parameters(self) -> frozenset[str]:
        match self.kind:
            case Kind.READ:
                return self.query | READ_PARAMETERS
            case Kind.PAGE:
                return self.query | READ_PARAMETERS | PAGE_PARAMETERS
            case Kind.STREAM:
                return self.query | {"min_index"}
            case _:
                return self.query

    def role_for(self, request: web.BaseRequest) -> Role:
        """Return the role that a request to this route needs."""
        if self.is_discovery and request.query.get("format") == "prometheus":
            return Role.METRICS
        return self.role

    @property
    def app_role(self) -> Role | None:
        """Return the role that an application token needs, or None if such tokens cannot use the route."""
        return role_for_apps(self.method, self.path, self.role)

    @property
    def may_lack_body(self) -> bool:
        """Return True if the route is a POST whose JSON fields all have defaults."""
        if self.method != "POST" or not hasattr(self.body, "__struct_fields__"):
            return False
        return len(self.body.__struct_defaults__) == len(self.body.__struct_fields__)


def _shares(settings: ApiSettings) -> Shares:
    return Shares(
        dict.fromkeys(Lane, settings.streams_max)
        | {Lane.REQUESTS: settings.requests_max, Lane.HOPS: settings.log_hops_max}
        | {Lane.TAILS: settings.log_tails_max}
    )


def _request_ids(prefix: str) -> Iterator[str]:
    return (f"{prefix}-{number}" for number in itertools.count(1))


class Pushes:
    """The registry's memory of the images that are being pushed to this node."""

    def __init__(self) -> None:
        self.uploads: set[str] = set()  # blob uploads that are receiving data right now
        # (application, digest) pairs of recent uploads, which may not belong to an image yet
        self.sent_blobs: deque[tuple[str, str]] = deque(maxlen=SENT_BLOBS_MAX)
        self.diff_ids: dict[str, str] = {}  # maps each layer's digest to its diff id
        self.check_lock = asyncio.Lock()  # serializes the image checks in registry.app_images


class VolumeTools:
    """The separate queues for each kind of slow request to the engine or the backups."""

    def __init__(self) -> None:
        self.listings = ToolSlots(VOLUME_TOOLS_MAX)
        self.measurements = ToolSlots(VOLUME_TOOLS_MAX)
        self.repository_reads = ToolSlots(VOLUME_TOOLS_MAX)


class Api:
    """The objects shared by all requests to one node. Only the event loop may use them."""

    def __init__(
        self,
        *,
        cluster: Cluster,
        peers: Peers,
        tokens: TokenIssuer,
        seal: SealSecret,
        read_secret: ReadSecret = lambda _: None,
        is_on_file_server: Callable[[str], bool] = lambda _: False,
        hide: Callable[[TaskId, str, int], str] = lambda *_: HIDDEN,
        settings: ApiSettings | None = None,
        access: Access | None = None,
        clock: Clock,
        host_clock: Clock | None = None,
        new_id: Callable[[], str],
        blobs: ClusterBlobs | None = None,
        volumes: LocalVolumes | None = None,
        measures: RecordedMetrics | None = None,
        note: Callable[[AuditNote], bool] = lambda _: True,
        note_use: Callable[[str], None] = lambda _: None,
        diagnose: Callable[[], Diagnosis] = Diagnosis,
        sender: Sender | None = None,
        dns: DnsProvider | None = None,
        traffic: LocalTraffic | None = None,
    ) -> None:
        """`new_id` must return a new random string each time. Without `access`, no token is needed."""
        self.access = access = access or Access()
        self.blobs = blobs  # None if this node stores no images
        self.volumes = volumes  # None if this node has no container engine
        self.traffic = traffic  # None if this node cannot run a proxy
        self.tools = VolumeTools()
        self.pushes = Pushes()
        self.cluster = cluster
        self.peers = peers
        self.tokens = tokens
        self.seal = seal
        self.is_on_file_server = is_on_file_server
        self.hide = hide  # see StoredValues.hide
        self.read_secret = read_secret  # only to check values, which no response may contain
        self.settings = settings = settings or ApiSettings()
        self.clock = clock
        self.new_id = new_id
        self.version = cube.__version__
        self.host_clock = host_clock or clock  # the clock that timestamps task output
        # HTTP session for requests to other nodes; stays open while the app is running
        self.session: ClientSession | None = None
        self.reading = FairQueue(READING_BYTES_MAX)
        self.plan_queue = FairQueue(QUEUED_PLANS_MAX)
        self.forecasts: Latest[Forecast] = Latest(clock)
        self.slots = SlotsOfJobs()
        self.local_view = LocalView(cluster)
        self.viewer_states = ViewerStates()
        self.rendered = RenderedTasks()
        self.nodes_in_order = Derived(nodes_in_order)
        self.nodes_by_member = Derived(nodes_by_member)
        self.nodes_at = NodesAt(cluster.state)
        pages_at = NodesAt(cluster.state, with_public=True)
        self.pages = NodePages(
            cluster.state, pages_at, self.scheme, self.now_ms, tokens=access.tokens
        )
        self.shares = _shares(settings)
        self.saves = 0  # number of snapshot downloads in progress
        self.measures = measures or RecordedMetrics()
        self.note = note  # audits a write that bypasses the log; False if it was only counted
        self.sign_ins = SignInCodes()
        self.tunnels = RecentTunnels()
        self.note_use = note_use
        self.diagnose = diagnose
        self.sender = sender
        self.dns = dns
        # tasks that serve streams; cancelled at shutdown
        self.long_requests: set[asyncio.Task[object]] = set()
        self.request_ids = _request_ids(new_id()[:8])

    @property
    def scheme(self) -> str:
        """Return the URL scheme with which all nodes serve their API."""
        return "https" if self.access.node_tls is not None else "http"

    def now_ms(self) -> int:
        """Return the later of this host's time and the cluster's time.

        This prevents a slow clock from extending a token's lifetime.
        """
        return max(self.cluster.state().now_ms, self.clock.now_ms())

    def dns_provider(self) -> DnsProvider:
        if self.dns is None:
            raise Unavailable("this node cannot call DNS providers")
        return self.dns

    def record_use(self, token_id: str) -> None:
        """Have a token's use written to the log, unless some node has done that lately."""
        state = self.cluster.state()
        token = state.trust.tokens.get(token_id)
        if token is not None and self.now_ms() - token.used_at_ms >= TOKEN_USE_STEP_MS:
            self.note_use(token_id)


class Call:
    """One API request. The response is based on `state`, whose index is sent as X-Cube-Index."""

    __slots__ = ("_state", "_view", "api", "identity", "job", "query", "request", "route")

    def __init__(self, api: Api, route: Route, request: web.Request, identity: Identity) -> None:
        self.api = api
        self.identity = identity
        # the job that a stream reads from; the handler sets this for use by recheck_access()
        self.job = ""
        self.route = route
        self.request = request
        self._state = api.cluster.state()
        self._view: ClusterState | None = None
        self.query: Mapping[str, str] = _query(request, route)

    @property
    def state(self) -> ClusterState:
        """Return the part of the cluster state that the caller may see.

        An application token sees only its application's part, and a viewer sees no variable's
        value. Other callers see the whole state.
        """
        if self._view is None:
            state = self.api.viewer_states.of(self._state) if self.is_viewer else self._state
            self._view = view_for(state, self.identity.app) if self.identity.app else state
        return self._view

    @state.setter
    def state(self, state: ClusterState) -> None:
        self._state = state
        self._view = None

    @property
    def is_viewer(self) -> bool:
        return self.identity.kind is CallerKind.VIEWER and bool(self.identity.token_id)

    @property
    def whole_state(self) -> ClusterState:
        """Return the state that `state` is a part of. Nothing in it may be shown unchecked."""
        return self._state

    def may_read_blob(self, digest: str) -> bool:
        """Return True if the caller may read the blob.

        The blob must belong to an image that the caller can see, or have been uploaded by the
        caller's application. Viewers see no bundles, which may hold private files.
        """
        app = self.identity.app
        if not self.is_viewer and (not app or (app, digest) in self.api.pushes.sent_blobs):
            return True
        images = (
            image for repository in self.state.repositories.values() for image in repository.images
        )
        return any(blob.digest == digest for image in images for blob in image.blobs)

    async def is_repository_mounted(self) -> bool:
        """Return True if the backups go to a directory that this host mounts from a file server."""
        directory = directory_of(self.whole_state.settings.volumes.repository)
        return bool(directory) and await asyncio.to_thread(self.api.is_on_file_server, directory)

    def path(self, name: str) -> str:
        return self.request.match_info[name]

    @property
    def actor(self) -> str:
        return self.identity.actor

    async def run_in_slot[T](
        self, slots: ToolSlots, work: Callable[[], Awaitable[T]], timeout_s: float | None = None
    ) -> T:
        """Run `work` in one of the original caller's slots, even if a node forwarded the request.

        Raise TimeoutError after `timeout_s`, queueing included.
        """
        trust = self.api.cluster.state().trust
        _, is_operator = share_of(self.identity, self.request.headers, trust)
        return await slots.run(work, timeout_s, is_operator=is_operator)

    async def settle(self) -> None:
        """Wait until `state` is as fresh as the query requires. May raise Problem or Unavailable."""
        query = self.query
        cluster = self.api.cluster
        settings = self.api.settings
        if not query:
            return
        if flag(query, "consistent"):
            await self.catch_up()
        if "min_index" in query:
            wanted = integer(query, "min_index", 0, 0)
            if not await cluster.wait_index(wanted, settings.min_index_timeout_ms):
                raise Problem(
                    "behind",
                    f"this node has only reached index {cluster.state().index}, not {wanted}",
                    hint="try another node, or try again",
                )
        if "index" in query:
            await cluster.wait_index(integer(query, "index", 0, 0) + 1, self._wait_ms())
        elif "wait" in query:
            raise Problem("bad_parameter", "wait requires index")
        self.state = cluster.state()

    def correct_state(self) -> None:
        """Add to `state` what this node knows but cannot record, if it has no quorum."""
        self.state = self.api.local_view.of(self._state, self.api.now_ms())

    async def prepare_state(self) -> None:
        """Compute a viewer's `state` on a thread, if that may take long. May raise Problem."""
        if self.is_viewer and self.api.viewer_states.may_be_slow(self._state):
            await self.in_thread(lambda: self.state)

    async def catch_up(self) -> None:
        """Update `state` to include every write acknowledged so far. May raise Unavailable."""
        await self.api.cluster.barrier(self.api.settings.barrier_timeout_ms)
        self.state = self.api.cluster.state()

    async def find[*Args, T](self, finder: Callable[[ClusterState, *Args], T], *args: *Args) -> T:
        """Call `finder` to find the target of a write in the state. May raise Problem or Unavailable.

        This node may be behind, so if the lookup fails, catch up with the log and try once more.
        """
        with contextlib.suppress(Problem):
            return finder(self.state, *args)
        await self.catch_up()
        return finder(self.state, *args)

    @property
    def command_id(self) -> CommandId | None:
        """Return a command id derived from the Idempotency-Key, or None if the request has no key.

        A repeated request gets the same id. Raise Problem if the key is malformed.
        """
        key = self.request.headers.get("Idempotency-Key")
        if key is None:
            return None
        if not _KEY.fullmatch(key):
            raise Problem("bad_request", "Idempotency-Key must be 1 to 128 printable characters")
        parts = (self.actor, self.request.method, self.request.path, key)
        return CommandId(_hash("\0".join(parts).encode()))

    @property
    def secret_seed(self) -> str | None:
        """Return the seed from which a secret is derived, or None if there is no Idempotency-Key.

        A repeated request gets the same seed and therefore the same secret. The command id alone
        would not be a safe seed, because every disk stores both the log, which contains that id,
        and the cluster key.
        """
        command_id = self.command_id
        if command_id is None:
            return None
        return f"{command_id} {self.request.headers['Idempotency-Key']}"

    @property
    def is_repeatable(self) -> bool:
        """Return True if the request has an Idempotency-Key, which lets a retry get the original result."""
        return "Idempotency-Key" in self.request.headers

    @property
    def blocks(self) -> bool:
        return "index" in self.query

    def _wait_ms(self) -> int:
        settings = self.api.settings
        text = self.query.get("wait")
        if text is None:
            return settings.wait_ms_default
        try:
            wait_ms = parse_duration_ms(float(text) if _is_number(text) else text)
        except ValueError as error:
            raise Problem("bad_parameter", f"wait: {error}") from None
        return min(wait_ms, settings.wait_ms_max)

    @property
    def remote(self) -> str:
        """Return the address of the original client, even if another node forwarded the request."""
        return self.identity.remote or audit.remote_of(self.request)

    def recheck_access(self) -> None:
        """Check the caller's credentials again, and raise Problem if they are no longer valid."""
        state = self.api.cluster.state()
        app = self.identity.app
        if self.identity.node_id:
            check_node(self.api.access, self.request)
        role = self.route.role_for(self.request)
        recheck_access(self.identity, role, state.trust, self.api.now_ms(), self.route.app_role)
        if app and self.job and NameKind.JOB.of(self.job) not in state.apps.get(app, App()).owned:
            raise Problem("forbidden", f"job {self.job} no longer belongs to application {app}")

    async def propose(self, body: Body, data: bytes = b"") -> Proposed:
        """Propose a command, wait until it is applied on this node, and update `state`.

        `data` is the request body; reusing an Idempotency-Key with a different body is rejected.
        Raise Problem if the command is rejected. May also raise Unavailable or OutcomeUnknown.
        """
        command_id = self.command_id
        digest = "" if command_id is None else _hash(data)
        note = audit.with_command(audit.note_of(self.request, self.api.cluster.node_id()), body)
        if note.action:
            self.request[audit.NOTED] = note
            self.request[audit.IN_LOG] = True
        proposed = await self.api.cluster.propose(
            body,
            actor=self.actor,
            command_id=command_id,
            digest=digest,
            notes=(note,) if note.action else (),
        )
        self.state = self.api.cluster.state()
        if isinstance(proposed.outcome, Rejected):
            self.request[audit.IN_LOG] = proposed.index > 0
            raise refused(proposed.outcome)
        return proposed

    def expected_version(self) -> int | None:
        """Return the version required by If-Match, 0 for `If-None-Match: *`, or None if neither is sent."""
        match, none_match = (self.request.headers.get(h) for h in ("If-Match", "If-None-Match"))
        if match is not None and none_match is not None:
            raise Problem("bad_request", "send If-Match or If-None-Match, not both")
        if none_match is not None:
            if none_match.strip() != "*":
                raise Problem("bad_request", "If-None-Match must be *")
            return 0
        if match is None:
            return None
        version = _VERSION.fullmatch(match.strip())
        if version is None or int(version[1]) == 0:
            raise Problem("bad_request", 'If-Match must be a job version in quotes, such as "3"')
        return int(version[1])

    async def in_thread[T](self, work: Callable[[], T], size: int = 1) -> T:
        """Wait for the caller's turn, run `work` on a thread and return its result. May raise Problem.

        Use this for work that is too slow for the event loop but takes under a second. `size` is
        the length of the input that the work reads.
        """
        async with self.api.reading.turn(self.actor, size):
            return await asyncio.to_thread(work)

    async def slots_of(self, job: Job) -> JobSlots:
        """Return the status of the job's slots, from the cache if possible (see SlotsOfJobs.of).

        The status of a large job that has changed is computed on a thread.
        """
        slots = self.api.slots
        state = self.state
        size = len(state.ids_of_job(job.id))
        if size > INLINE_SLOTS_MAX and slots.known(state, job) is None:
            return slots.keep(
                state, job, await self.in_thread(lambda: slots_of_job_fast(state, job))
            )
        return slots.of(state, job)

    def json[View](
        self, view: View, status: int = 200, headers: Mapping[str, str] | None = None
    ) -> Reply[View]:
        return Reply(
            body=msgspec.json.encode(view), status=status, content_type=JSON, headers=headers
        )


def named(handler: Answer, name: str, doc: str) -> Answer:
    """Give a generated handler its own name and docstring, and return it."""
    handler.__name__ = name
    handler.__doc__ = doc
    return handler


def _query(request: web.Request, route: Route) -> Mapping[str, str]:
    if not request.query_string or route.any_query:
        return {}
    query: dict[str, str] = {}
    known = route.parameters
    for name, value in request.query.items():
        if name not in known:
            hint = did_you_mean(name, known)
            if not hint:
                hint = (
                    f"available: {', '.join(sorted(known))}"
                    if known
                    else "this route has no parameters"
                )
            raise Problem("unknown_parameter", f"unknown parameter {name[:64]!r}", hint=hint)
        if name in query:
            raise Problem("bad_parameter", f"{name} is specified more than once")
        query[name] = value
    return query


def _is_number(text: str) -> bool:
    return bool(re.fullmatch(r"\d{1,9}(\.\d{1,3})?", text))


def _hash(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()
