"""This node's proxy serves the cluster's sites as the state has them now."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

import msgspec

from cube.asyncutil.timeouts import within
from cube.cluster.proposer import Propose
from cube.cluster.state_feed import States
from cube.model.cluster import ClusterState
from cube.model.commands import RestartTask
from cube.model.errors import BadPacket, DriverFailed, OutcomeUnknown, Unavailable
from cube.model.ids import NodeId, TaskId
from cube.model.launch import Launch
from cube.model.network.ingress import INGRESS_JOB
from cube.model.proxy_trust import is_trusted
from cube.model.storage.stored_values import CERT, Stored
from cube.ports.clock import Clock
from cube.sites.core.certificates import secret_of
from cube.sites.core.proxy_config import Certificate, SitePlanner, challenges_of, document
from cube.sites.core.proxy_interface import SiteCertificates, SiteProxy
from cube.trust.stored_values import StoredValues

TOGETHER_S = 0.05  # changes within this time are one document
DAY_MS = 86_400_000
LOOK_S = 1.0  # whether there is a new proxy, or a certificate is to be renewed

_log = logging.getLogger(__name__)


class SiteLoop:
    """Owner of the node's proxy, as far as what it serves is concerned; that it runs is the worker's."""

    def __init__(
        self,
        node_id: NodeId,
        states: States,
        proxy: SiteProxy,
        certificates: SiteCertificates,
        values: StoredValues,
        clock: Clock,
        why_not: Callable[[], str],
    ) -> None:
        """`why_not`: why no container of this node can have a directory of this host; empty: it can."""
        self._node_id = node_id
        self._states = states
        self._proxy = proxy
        self._certificates = certificates
        self._values = values
        self._clock = clock
        self._why_not = why_not
        self._planner = SitePlanner(node_id)
        self._may_begin = asyncio.Event()
        self._read: dict[str, tuple[Stored | None, Certificate | None]] = {}  # secrets, by host
        self._made_of: tuple[object, ...] = ()
        self._made = b""  # the last document
        self._sent: tuple[object, bytes] = (None, b"")  # the proxy's mark, and what it was told
        self._answered: dict[str, str] | None = None  # None: what an agent before this one has left
        self._trouble = ""

    def on_caught_up(self) -> None:
        """The state is to be relied on: until then the proxy goes on as it is."""
        self._may_begin.set()

    async def run(self) -> None:
        """For ever."""
        await self._may_begin.wait()
        while True:
            state = self._states.state
            mark = self._proxy.mark()
            if mark is not None:
                await self._follow(state, mark)
            await within(LOOK_S, self._states.changed(state.index))
            await asyncio.sleep(TOGETHER_S)

    async def _follow(self, state: ClusterState, mark: object) -> None:
        """The proxy has the document of now, or has refused it, which is tried again with another one."""
        wanted, challenges = self.document(state), dict(challenges_of(state))
        try:
            if challenges != self._answered:
                self._proxy.answer(challenges)
                self._answered = challenges
            if self._sent == (mark, wanted):
                return
            refusal = await self._proxy.load(wanted)
        except Unavailable as error:
            self._note(str(error))
            return
        self._sent = (mark, wanted)
        self._note(f"it refuses its document: {refusal}" if refusal else "")
        if not refusal:
            _log.info("sites_served bytes=%d", len(wanted))

    def _note(self, trouble: str) -> None:
        if trouble and trouble != self._trouble:
            _log.warning("sites_not_served cause=%s", trouble)
        self._trouble = trouble

    def document(self, state: ClusterState) -> bytes:
        """The very same bytes while nothing of it has changed."""
        sites = self._planner.plan(state)
        day = self._clock.now_ms() // DAY_MS  # on which certificates may be renewed
        made_of = (sites, state.stored, self._values.site_key(), day)
        if made_of != self._made_of:  # by identity first, as a rule
            found = {host: self._certificate(state, host) for host in {site.host for site in sites}}
            made = document(sites, found)
            self._made_of, self._made = made_of, msgspec.json.encode(made, order="sorted")
        return self._made

    def _certificate(self, state: ClusterState, host: str) -> Certificate:
        """The secret's, where there is one that can be used; else the cluster's own."""
        stored = secret_of(state, host)
        seen = self._read.get(host)
        if seen is None or seen[0] is not stored:
            read = None if stored is None else self._open(stored.name)
            seen = self._read[host] = (stored, read)
        if seen[1] is not None:
            return seen[1]
        return self._certificates.make(self._values.site_key(), host, self._clock.now_ms())

    def _open(self, name: str) -> Certificate | None:
        pem = self._values.kept(name)
        if pem is None:
            _log.error("certificate_not_used secret=%s cause=it does not open", name)
            return None
        try:
            return self._certificates.read(pem, name.removeprefix(CERT))
        except BadPacket as error:
            _log.error("certificate_not_used secret=%s cause=%s", name, error)
            return None

    def ready(self, launch: Launch) -> Launch:
        """Add the proxy's directories and user to a launch of the proxy. Raises DriverFailed."""
        if launch.job != INGRESS_JOB:
            return launch
        if reason := self._why_not():
            raise DriverFailed("no_directory", reason, transient=False)
        state = self._states.state
        if not _is_trusted_task(state, launch.task_id):
            reason = f"no operator has submitted this version of {INGRESS_JOB}, or pushed its image"
            raise DriverFailed("no_directory", reason, transient=False)
        try:
            mounts = self._proxy.mounts(self.document(state))
        except Unavailable as error:
            raise DriverFailed("no_directory", str(error), transient=True) from error
        user = launch.user or self._proxy.user
        return msgspec.structs.replace(launch, own_mounts=mounts, user=user)

    async def replace_outdated(self, propose: Propose) -> None:
        """Restart this node's proxy if an earlier release started it. Runs until cancelled.

        Such a proxy is root and owns its directory. It serves its last document until it is replaced.
        """
        await self._may_begin.wait()
        restarted: set[TaskId] = set()
        while True:
            state = self._states.state
            job = state.job_named(INGRESS_JOB) if self._proxy.is_outdated() else None
            for task in () if job is None else state.tasks_of_job(job.id):
                if task.node_id == self._node_id and task.serving and task.id not in restarted:
                    with contextlib.suppress(Unavailable, OutcomeUnknown):
                        _ = await propose(RestartTask(task.id), actor="node")
                        restarted.add(task.id)
            await asyncio.sleep(LOOK_S)


def _is_trusted_task(state: ClusterState, task_id: TaskId) -> bool:
    task, job = state.tasks.get(task_id), state.job_named(INGRESS_JOB)
    if task is None or job is None or task.job_id != job.id:
        return False
    version = job.entry_of(task.version)
    return version is not None and is_trusted(state, job, version)
