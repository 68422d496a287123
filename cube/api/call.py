"""One request, as the functions that answer it see it: the state to read, the door to write.

Api is what all requests of one node share; Call is one of them. Neither knows a route.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import hashlib
import re
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Generic, TypeVar, TypeVarTuple

import msgspec
from aiohttp import ClientSession, web

import cube
from cube.api.errors import Problem, did_you_mean, refused
from cube.api.limits.fair_queue import READING_BYTES_MAX, THINKING_MAX, FairQueue
from cube.api.limits.shares import Lane, Shares
from cube.api.lookup import NodesAt, nodes_by_member, nodes_in_order
from cube.api.measures import Measures
from cube.api.query import flag, integer
from cube.api.registry_errors import IS_LOCAL
from cube.api.render_tasks import RenderedTasks
from cube.api.security import audit
from cube.api.security.app_scope import role_for_apps, view_for
from cube.api.security.auth import Access, Identity, Role, check_node, check_still_good
from cube.api.security.browsers import NodePages
from cube.api.security.sign_in_codes import SignInCodes
from cube.api.slots import JobSlots, SlotsOfJobs, slots_in_short
from cube.model.cluster import ClusterState, Job
from cube.model.commands import Body
from cube.model.derived import Derived
from cube.model.ids import CommandId
from cube.model.outcome import Rejected
from cube.model.security.audit import AuditNote
from cube.model.units import parse_duration_ms
from cube.ports.blobs import ClusterBlobs
from cube.ports.clock import Clock
from cube.ports.cluster import Cluster, Peers, Proposed, SealSecret, TokenIssuer
from cube.ports.diagnosis import Diagnosis
from cube.ports.sharing import ImageSharing

JSON = "application/json"
SLOTS_AT_ONCE = 4_000  # slots and tasks of a job that are looked at on the loop: some 20 ms
SENT_BLOBS_MAX = 10_000  # five images of the largest kind
T = TypeVar("T")
What = TypeVarTuple("What")
View = TypeVar("View")
_KEY = re.compile(r"[\x21-\x7e]{1,128}")  # an Idempotency-Key: room for a UUID and a prefix
_VERSION = re.compile(r'"(\d{1,15})"')


class ApiSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Bounds of the API. Times in ms."""

    body_bytes_max: int = 1 << 20  # a job is at most a quarter of it, encoded
    body_timeout_ms: int = 30_000  # a slow sender must not hold a request for ever
    requests_max: int = 256  # being answered at once, beside streams
    streams_max: int = 256  # of each other Lane: each holds a socket for long
    barrier_timeout_ms: int = 5_000
    min_index_timeout_ms: int = 10_000
    wait_ms_default: int = 30_000
    wait_ms_max: int = 300_000
    log_hops_max: int = (
        1_024  # connections to other nodes for the logs of jobs: one a node and stream
    )
    heartbeat_ms: int = 15_000  # of an event stream: proxies close what is silent for a minute
    first_chunk_ms: int = 250  # of output that is followed: an error until then is a proper answer
    stream_poll_ms: int = 1_000  # how soon a stream notices that its client has gone
    stream_write_ms: int = 30_000  # a client that reads nothing for so long is dropped
    connect_timeout_ms: int = 3_000  # to another node
    image_versions: int = 10  # of each repository: [images] keep_versions


class Kind(enum.StrEnum):
    """What a route does with state, and so which parameters and bounds it has beside its own."""

    PLAIN = "plain"  # answers without the cluster: also before the node has joined
    READ = "read"  # consistent, min_index, index, wait
    PAGE = "page"  # a read that lists: limit, cursor
    WRITE = "write"  # Idempotency-Key
    STREAM = "stream"  # min_index; lasts
    PEER = "peer"  # node to node: never refused for load


READ_PARAMETERS = frozenset({"consistent", "min_index", "index", "wait"})
PAGE_PARAMETERS = frozenset({"limit", "cursor"})


class Reply(web.Response, Generic[View]):
    """An answer whose body is a View as JSON. The type checker holds handlers to what they declare, and
    cube.api.openapi.document tells it to everybody else."""


Answer = Callable[["Call"], Awaitable[web.StreamResponse]]


class Route(msgspec.Struct, frozen=True):
    """`query`: its own parameters, `versioned`: it honours If-Match and If-None-Match. `lane`: whose
    places it takes while it is answered; one that waits for a change takes those of WAITS.

    For cube.api.openapi, which also reads the docstring and the Reply of `answer`: `body`, the type of its
    JSON, or types by media type; `statuses` of good answers; `media`, where the answer is no Reply, or
    several with " or " between them."""

    method: str
    path: str
    role: Role
    kind: Kind
    answer: Answer
    query: frozenset[str] = frozenset()
    versioned: bool = False
    lane: Lane = Lane.REQUESTS
    any_query: bool = False  # of a specification that has parameters passed over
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

    @property
    def app_role(self) -> Role | None:
        """Return the role that an application's token needs, or None if the route is closed to it."""
        return role_for_apps(self.method, self.path, self.role)

    @property
    def may_lack_body(self) -> bool:
        """It is a POST, and every key of its JSON has a default."""
        if self.method != "POST" or not hasattr(self.body, "__struct_fields__"):
            return False
        return len(self.body.__struct_defaults__) == len(self.body.__struct_fields__)


class Api:
    """What the requests of one node share. One owner: the event loop."""

    def __init__(
        self,
        cluster: Cluster,
        peers: Peers,
        tokens: TokenIssuer,
        seal: SealSecret,
        settings: ApiSettings | None = None,
        access: Access | None = None,
        *,
        clock: Clock,
        host_clock: Clock | None = None,
        new_id: Callable[[], str],
        blobs: ClusterBlobs | None = None,
        sharing: ImageSharing | None = None,
        measures: Measures | None = None,
        note: Callable[[AuditNote], bool] = lambda _: True,
        diagnose: Callable[[], Diagnosis] = Diagnosis,
    ) -> None:
        """`new_id` gives random text, different at each call. Without `access` nobody is asked for a
        token."""
        self.access = access = access or Access()
        self.blobs = blobs  # None: this node stores no images
        self.sharing = sharing  # None: of public registries it shares none
        self.uploads: set[str] = set()  # of blobs, to which somebody sends right now
        # Application and digest of the latest uploads, which no image may have yet.
        self.sent_blobs: deque[tuple[str, str]] = deque(maxlen=SENT_BLOBS_MAX)
        self.cluster = cluster
        self.peers = peers
        self.tokens = tokens
        self.seal = seal
        self.settings = settings = settings or ApiSettings()
        self.clock = clock
        self.host_clock = host_clock or clock  # what tasks print is stamped by it
        self.new_id = new_id
        self.version = cube.__version__
        self.session: ClientSession | None = None  # to other nodes; open while the app runs
        self.scheme = "https" if access.node_tls is not None else "http"  # of every node's API
        self.reading = FairQueue(READING_BYTES_MAX)
        self.thinking = FairQueue(THINKING_MAX)
        self.slots = SlotsOfJobs()
        self.rendered = RenderedTasks()
        self.nodes_in_order = Derived(nodes_in_order)
        self.nodes_by_member = Derived(nodes_by_member)
        self.nodes_at = NodesAt(cluster.state)
        self.pages = NodePages(
            cluster.state, self.nodes_at, self.scheme, self.now_ms, tokens=access.tokens
        )
        self.shares = Shares(
            dict.fromkeys(Lane, settings.streams_max)
            | {Lane.REQUESTS: settings.requests_max, Lane.HOPS: settings.log_hops_max}
        )
        self.saves = 0  # snapshots on their way
        self.measures = measures or Measures()
        self.note = (
            note  # tells the cluster of a write that the log does not; False: it was only counted
        )
        self.sign_ins = SignInCodes()
        self.diagnose = diagnose
        self.lasting: set[asyncio.Task[object]] = set()  # answering streams; ended at shutdown
        self._request_prefix = new_id()[:8]
        self._request_number = 0

    def now_ms(self) -> int:
        """Never below the cluster's: a slow clock must not lengthen a token."""
        return max(self.cluster.state().now_ms, self.clock.now_ms())

    def next_request_id(self) -> str:
        self._request_number += 1
        return f"{self._request_prefix}-{self._request_number}"


class Call:
    """One request. `state` is what the answer speaks of; its index goes out as X-Cube-Index."""

    __slots__ = ("_state", "_view", "api", "identity", "query", "request", "route")

    def __init__(self, api: Api, route: Route, request: web.Request, identity: Identity) -> None:
        self.api = api
        self.identity = identity
        self.route = route
        self.request = request
        self._state = api.cluster.state()
        self._view: ClusterState | None = None
        self.query: Mapping[str, str] = _query(request, route)

    @property
    def state(self) -> ClusterState:
        """Return the state that the caller may see: all of it, or one application's part."""
        if not self.identity.app:
            return self._state
        if self._view is None:
            self._view = view_for(self._state, self.identity.app)
        return self._view

    @state.setter
    def state(self, state: ClusterState) -> None:
        self._state, self._view = state, None

    def may_read_blob(self, digest: str) -> bool:
        """Return whether the blob is in an image that the caller sees, or its application has sent it."""
        app = self.identity.app
        # On loopback every blob is readable without a login, so an engine does not send it again.
        if not app or self.request.app.get(IS_LOCAL) or (app, digest) in self.api.sent_blobs:
            return True
        images = (one for each in self.state.repositories.values() for one in each.images)
        return any(blob.digest == digest for image in images for blob in image.blobs)

    def path(self, name: str) -> str:
        return self.request.match_info[name]

    @property
    def actor(self) -> str:
        return self.identity.actor

    async def settle(self) -> None:
        """`state` is as new as the query asks for. Raises Problem, Unavailable."""
        query, cluster, settings = self.query, self.api.cluster, self.api.settings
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

    async def catch_up(self) -> None:
        """`state` has all that was acknowledged before. Raises Unavailable."""
        await self.api.cluster.barrier(self.api.settings.barrier_timeout_ms)
        self.state = self.api.cluster.state()

    async def find(self, look: Callable[[ClusterState, *What], T], *what: *What) -> T:
        """What `look` finds in the state, for a write. This node may be behind, so it catches up before it
        refuses. Raises Problem, Unavailable."""
        with contextlib.suppress(Problem):
            return look(self.state, *what)
        await self.catch_up()
        return look(self.state, *what)

    @property
    def command_id(self) -> CommandId | None:
        """The same whenever this request is repeated under its key; None without one. Raises
        Problem."""
        key = self.request.headers.get("Idempotency-Key")
        if key is None:
            return None
        if not _KEY.fullmatch(key):
            raise Problem("bad_request", "Idempotency-Key must be 1 to 128 printable characters")
        parts = (self.actor, self.request.method, self.request.path, key)
        return CommandId(_hash("\0".join(parts).encode()))

    @property
    def secret_seed(self) -> str | None:
        """Return the seed for a secret that a repeated request must get again; None without a key.

        The command id alone must not be the seed: it is in the log, next to the cluster key on every disk.
        """
        command_id = self.command_id
        if command_id is None:
            return None
        return f"{command_id} {self.request.headers['Idempotency-Key']}"

    @property
    def is_repeatable(self) -> bool:
        """It carries a key under which the outcome of an earlier try is remembered."""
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
        """The address from which whoever asks asked the first node."""
        return self.identity.remote or self.request.remote or ""

    def check_still_good(self) -> None:
        """See auth.check_still_good. Raises Problem."""
        trust = self.api.cluster.state().trust
        if self.identity.node_id:
            check_node(self.api.access, self.request)
        check_still_good(
            self.identity, self.route.role, trust, self.api.now_ms(), self.route.app_role
        )

    async def propose(self, body: Body, data: bytes = b"") -> Proposed:
        """The command is committed and applied here, and `state` has it. `data` is what the user
        sent: the same key with other data is refused. Raises Problem when the command is refused;
        Unavailable, OutcomeUnknown."""
        command_id = self.command_id
        digest = "" if command_id is None else _hash(data)
        note = audit.with_command(audit.note_of(self.request, self.api.cluster.node_id()), body)
        if note.action:
            self.request[audit.NOTED], self.request[audit.IN_LOG] = note, True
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
        """What If-Match and If-None-Match ask for: 0 for "must not exist"."""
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

    async def in_thread(self, work: Callable[[], T], size: int = 1) -> T:
        """What the work comes to, on a thread, when it is the caller's turn: for what takes longer than the
        loop has, and no longer than a second. `size`: of the text that it reads. Raises Problem."""
        async with self.api.reading.turn(self.actor, size):
            return await asyncio.to_thread(work)

    async def slots_of(self, job: Job) -> JobSlots:
        """As SlotsOfJobs.of; those of a large job that has changed are worked out beside the loop."""
        slots, state = self.api.slots, self.state
        size = len(state.ids_of_job(job.id)) + sum(one.count for one in job.spec.groups.values())
        if size > SLOTS_AT_ONCE and slots.known(state, job) is None:
            return slots.keep(state, job, await self.in_thread(lambda: slots_in_short(state, job)))
        return slots.of(state, job)

    def json(
        self, view: View, status: int = 200, headers: Mapping[str, str] | None = None
    ) -> Reply[View]:
        return Reply(
            body=msgspec.json.encode(view), status=status, content_type=JSON, headers=headers
        )


def named(answer: Answer, name: str, doc: str) -> Answer:
    """A handler that another function has made, with a name and a docstring of its own."""
    answer.__name__, answer.__doc__ = name, doc
    return answer


def _query(request: web.Request, route: Route) -> Mapping[str, str]:
    if not request.query_string or route.any_query:
        return {}
    query: dict[str, str] = {}
    known = route.parameters
    for name, value in request.query.items():
        if name not in known:
            hint = did_you_mean(name, known)
            if not hint:
                hint = f"available: {', '.join(sorted(known))}" if known else "it knows none"
            raise Problem("unknown_parameter", f"unknown parameter {name[:64]!r}", hint=hint)
        if name in query:
            raise Problem("bad_parameter", f"{name} is given more than once")
        query[name] = value
    return query


def _is_number(text: str) -> bool:
    return bool(re.fullmatch(r"\d{1,9}(\.\d{1,3})?", text))


def _hash(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()
