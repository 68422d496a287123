"""Take products that have only `max_loss` through power cuts and a restore, on one cluster.

A power cut unplugs the host, discards the writes that have not reached its disk, and kills all its
processes. Files that it destroys in this way are only reported.
"""

import contextlib
import itertools
import json
import shutil
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.application.products import ledger
from tests.application.products.clients import FAILURES, PRODUCTS, Product, load_images
from tests.application.products.ledger import Write
from tests.application.team import COMMAND_TIMEOUT_S, HOSTS
from tests.e2e.harness import Json, wait_for
from tests.faults.cluster import Agent
from tests.faults.data.failovers import seconds
from tests.faults.networked import Networked, networked
from tests.support.protection import is_protected

PAUSE_S = 0.7  # between a client's writes
API_TIMEOUT_S = 30
# A restore may round PostgreSQL's instant down by this much.
ROUNDING_S = 2.0
_RESTORE_TESTS = threading.Semaphore(2)  # a node runs one at a time
_VIEWS = ("volumes", "volume-operations", "tasks")


class Client:
    """A user of one product, with a ledger of the acknowledged writes.

    `unchecked` has those of the current step, and `kept` the earlier ones that must end up whole.
    `destroyed` has those whose files the last power cut left neither in use nor on the old disk.
    """

    def __init__(self, name: str, product: Product) -> None:
        self.name = name
        self.product = product
        self.unchecked: list[Write] = []
        self.kept: list[Write] = []
        self.destroyed: list[Write] = []
        self._numbers = itertools.count(1)

    def keep_writing(self, stopped: threading.Event) -> None:
        while not stopped.is_set():
            key = f"K{next(self._numbers)}"
            sent_at = time.time()
            try:
                for kind in self.product.write(key):
                    self.unchecked.append(Write(kind, key, sent_at, time.time()))
                    if stopped.wait(PAUSE_S):
                        return
                    sent_at = time.time()
            except FAILURES as error:
                print(time.strftime("%T"), self.name, key, f"{error!r:.400}")
                stopped.wait(PAUSE_S)

    def wait_for_writes(self) -> None:
        """Wait for a new write of every kind."""
        since = time.time()

        def has_written() -> bool:
            kinds = {write.kind for write in self.unchecked if write.sent_at > since}
            return kinds == self.product.kinds

        wait_for("the client writes", has_written, COMMAND_TIMEOUT_S)

    def inspect(self, writes: Sequence[Write]) -> list[Write]:
        """Return the writes, marked with what the product lacks of them now."""
        self.product.wait_until_up()
        rows = self.product.rows()
        return [
            replace(
                write,
                lacks_row=write.kind.has_row and (write.kind, write.key) not in rows,
                lacks_file=write.kind.has_file and not self.product.has_file(write.kind, write.key),
            )
            for write in writes
        ]

    def find_destroyed(self, volumes: Path, cut_at: float) -> None:
        """Look for the missing files in the volumes of the host that has lost power."""
        earlier = [write for write in self.unchecked if write.sent_at < cut_at]
        self.destroyed = [
            write
            for write in self.inspect(earlier)
            if write.lacks_file and not self.product.is_on_disk(volumes, write.kind, write.key)
        ]

    @property
    def _agent(self) -> Agent:
        team = self.product.team
        return team.cluster.agents[team.command_host - 1]

    def volumes(self) -> list[Json]:
        """Return the project's volumes that hold data, or nothing if the agent is not responding."""
        found = self._agent.try_get("/v1/volumes", API_TIMEOUT_S) or {"items": []}
        own = (item for item in found["items"] if item["job"] == self.product.project)
        return [item for item in own if not item["unchanged"]]

    def wait_for_protection(self, since: float) -> None:
        """Wait until all data would fail over automatically, to a copy from after that time."""

        def is_new(copied_at: str | None) -> bool:
            return copied_at is not None and seconds(copied_at) > since

        def is_copied() -> bool:
            standbys = [item["standby"] for item in self.volumes()]
            return bool(standbys) and all(
                standby and (standby["in_sync"] or is_new(standby["good_until"]))
                for standby in standbys
            )

        project = self.product.project
        wait_for(
            "the project is protected",
            lambda: is_copied() and is_protected(self._agent, project),
            COMMAND_TIMEOUT_S,
        )


@dataclass(frozen=True)
class Outage:
    """A power cut as one client saw it. `lost_s` is the age of the oldest write that it damaged."""

    product: str
    back_s: float
    lost_s: float


@dataclass
class Scenario:
    """The products on a cluster. `say` gets the figures, and `logs` the evidence of each failure."""

    cluster: Networked
    clients: list[Client]
    logs: Path
    say: Callable[[str], None]
    outages: list[Outage] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def deploy(self, max_loss: str) -> None:
        def deploy_one(client: Client) -> None:
            client.product.deploy(max_loss)
            client.product.set_up()
            self.say(f"{client.name}: deployed")

        self._for_each(deploy_one)

    def cut_power(self, count: int) -> None:
        """Cut the power of `count` hosts in turn, always choosing the one with most projects."""
        remaining = {agent.name: agent for agent in self.cluster.agents}
        for _ in range(count):
            volumes = (item for client in self.clients for item in client.volumes())
            homes = Counter(
                node for _, node in {(item["job"], item["node_name"]) for item in volumes}
            )
            if self.clients:
                self._cut_power_of(remaining.pop(max(remaining, key=homes.__getitem__)))

    def _cut_power_of(self, agent: Agent) -> None:
        cluster = self.cluster
        for client in self.clients:
            team = client.product.team
            team.command_host = team.request_host = agent.number % len(HOSTS) + 1
        began_at = time.time()
        with self._writing():
            self._for_each(lambda client: client.wait_for_protection(began_at))
            self._for_each(Client.wait_for_writes)  # which the standbys do not have yet
            self._for_each(lambda client: client.wait_for_protection(began_at))
            for client in self.clients:
                self.say(f"{client.name}: {_describe(client.volumes())}")
            role = "the leader" if cluster.leader() is agent else "a follower"
            cluster.network.set_plugged(agent.number, False)
            cut_at = time.time()
            self.say(f"{agent.name}, {role}, loses power")
            agent.kill()
            cluster.network.crash(agent.number)
            self._for_each(Client.wait_for_writes)
            old_volumes = cluster.network.engine_data(agent.number) / "volumes"
            self._for_each(lambda client: client.find_destroyed(old_volumes, cut_at))

            self.say(f"{agent.name} returns")
            cluster.network.set_plugged(agent.number, True)
            cluster.network.start_engine(agent.number)
            cluster.wait_ready(cluster.start(agent))
            wait_for("all are ready", lambda: cluster.all_ready(len(HOSTS)), COMMAND_TIMEOUT_S)
            self._for_each(Client.wait_for_writes)  # which must not reach the old data
        self._for_each(lambda client: self._check_cut(client, cut_at))

    def _check_cut(self, client: Client, cut_at: float) -> None:
        product = client.product
        writes = client.inspect(client.unchecked)
        first_loss = ledger.since_first_loss(writes)[:1]
        times = [cut_at, *(write.acked_at for write in writes if write.acked_at > cut_at)]
        outage = Outage(
            client.name,
            back_s=max(after - before for before, after in itertools.pairwise(times)),
            lost_s=max((cut_at - write.acked_at for write in first_loss), default=0.0),
        )
        self.outages.append(outage)
        self.say(
            f"{client.name}: no write for {outage.back_s:.1f} s; "
            f"lost the last {outage.lost_s:.1f} s; {_count(writes)}; "
            f"the cut destroyed {len(client.destroyed)} of the missing files"
        )
        with self._noting_failure(client):
            ledger.check_failover(writes, cut_at, has_postgres=product.has_postgres)
        with self._noting_failure(client):
            product.check_integrity()
        salvageable = set(writes) - set(client.destroyed) if product.has_postgres else set()
        client.kept += [write for write in writes if write.is_whole or write in salvageable]
        client.unchecked = []

    def salvage(self) -> None:
        """Bring back the files of all the power cuts, with one command for each project."""
        self._for_each(self._salvage)

    def _salvage(self, client: Client) -> None:
        product = client.product
        if all(write.is_whole for write in client.kept):
            return
        product.team.cube("volume", "salvage", product.project, "--yes")
        writes = client.inspect(client.kept)
        self.say(f"{client.name}: salvaged; {_count(writes)}")
        missing = [write for write in writes if not write.is_whole]
        assert not missing, f"still missing after the salvage: {missing}"
        product.check_integrity()

    def back_up_and_restore(self) -> None:
        """Back up each project under writes, write some more, and restore it."""
        self._for_each(self._back_up_and_restore)

    def _back_up_and_restore(self, client: Client) -> None:
        product = client.product
        with self._writing(client):
            client.wait_for_writes()
            began_at = time.time()
            product.team.cube("volume", "backup", product.project)
            ended_at = time.time()
            client.wait_for_writes()
        with _RESTORE_TESTS:
            tested = product.team.cube("volume", "verify", product.project)
        self.say(f"{client.name}: {'; '.join(tested.splitlines()[2:])}")
        restored_at = time.time()
        product.team.cube("volume", "restore", product.project, "--yes")
        product.wait_until_up()
        took = f"backed up in {ended_at - began_at:.0f} s, restored in {time.time() - restored_at:.0f} s"
        writes = client.inspect(client.kept + client.unchecked)
        self.say(f"{client.name}: {took}; {_count(writes)}")
        ledger.check_restore(writes, began_at - ROUNDING_S - product.in_memory_s, ended_at)
        product.check_integrity()
        with self._writing(client):
            client.wait_for_writes()
        client.wait_for_protection(restored_at)

    @contextlib.contextmanager
    def _writing(self, *only: Client) -> Iterator[None]:
        stopped = threading.Event()
        with ThreadPoolExecutor(len(PRODUCTS)) as pool:
            writers = [pool.submit(client.keep_writing, stopped) for client in only or self.clients]
            try:
                yield
            finally:
                stopped.set()
        for writer in writers:
            writer.result()

    def _for_each(self, step: Callable[[Client], None]) -> None:
        """Take a step with all clients at once, and continue with those for which it succeeds."""
        succeeded = set()

        def attempt(client: Client) -> None:
            with self._noting_failure(client):
                step(client)
                succeeded.add(client)

        # Unlike a pool's threads, these do not delay an interrupt.
        threads = [
            threading.Thread(target=attempt, args=[one], daemon=True) for one in self.clients
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.clients = [client for client in self.clients if client in succeeded]

    @contextlib.contextmanager
    def _noting_failure(self, client: Client) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the other products and checks continue
            self.failures.append(f"{client.name}: {error!r:.600}")
            self.say(f"FAILED {self.failures[-1]}")
            traceback.print_exc(file=sys.stdout)
            project = client.product.project
            for command in (["why", project], ["logs", project, "--tail", "30"]):
                with contextlib.suppress(AssertionError):
                    client.product.team.cube(*command)

    def save_logs(self) -> None:
        self.logs.mkdir(parents=True, exist_ok=True)
        for agent in self.cluster.agents:
            shutil.copy(agent.log, self.logs)
            views = {view: agent.try_get(f"/v1/{view}", API_TIMEOUT_S) for view in _VIEWS}
            (self.logs / f"{agent.name}.json").write_text(json.dumps(views, indent=1))
        with contextlib.suppress(AssertionError):
            host = self.cluster.running()[0].number
            events = self.cluster.cube("events", "--since", "1h", at=host)
            (self.logs / "events").write_text(events)


def _describe(volumes: Sequence[Json]) -> str:
    places = set()
    for item in volumes:
        standby = item["standby"]
        data = (
            "PostgreSQL" if standby["streaming"] else f"files (frozen for {standby['pause']:.2f} s)"
        )
        places.add(f"{data} on {item['node_name']}")
    return ", ".join(sorted(places))


def _count(writes: Sequence[Write]) -> str:
    counts = Counter(
        f"{write.kind.name} {'without its file' if write.is_broken else 'lost'}"
        for write in writes
        if not write.is_whole
    )
    parts = (f"{count} × {what}" for what, count in sorted(counts.items()))
    return ", ".join([f"{len(writes) - counts.total()} of {len(writes)} writes are whole", *parts])


@contextlib.contextmanager
def new_scenario(
    names: Sequence[str], logs: Path, say: Callable[[str], None] = print
) -> Iterator[Scenario]:
    """Yield three hosts with the products' images and a repository. Save their logs at the end."""
    grace = "10s"  # the default
    with networked(len(HOSTS), has_disks=True, CUBE_CLUSTER_NODE_GRACE=grace) as cluster:
        clients = [Client(name, PRODUCTS[name](cluster, cluster.directory)) for name in names]
        scenario = Scenario(cluster, clients, logs, say)
        try:
            load_images(cluster, (image for client in clients for image in client.product.images))
            (repository := cluster.directory / "backups").mkdir()
            cluster.cube("cluster", "settings", f"volume_repository={repository}")
            yield scenario
            cluster.check_logs()
        finally:
            scenario.save_logs()
