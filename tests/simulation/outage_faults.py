"""The faults of the outage scenario. Each affects one host, yields, and then repairs itself."""

import contextlib
from collections.abc import Callable, Iterator

from tests.simulation.cluster import CLIENT_HOST, Cluster
from tests.simulation.host import Host

Fault = Callable[[Cluster, Host], contextlib.AbstractContextManager[None]]


@contextlib.contextmanager
def _cut(cluster: Cluster, host: Host, others: set[str]) -> Iterator[None]:
    links = {link for one in others - {host.name} for link in ((host.name, one), (one, host.name))}
    cluster.network.cut |= links
    cluster.network.changed()
    yield
    cluster.network.cut -= links
    cluster.network.changed()


def _crash(host: Host, code: int = 1) -> None:
    for task_id in host.running():
        host.tasks.end(host.node_id, task_id, code, host.clock.now_ms())


@contextlib.contextmanager
def host(cluster: Cluster, host: Host) -> Iterator[None]:
    """Cut the power. The host leaves the network first, so that it refuses no connections."""
    with link(cluster, host), agent(cluster, host):
        host.lose_power()
        yield


@contextlib.contextmanager
def link(cluster: Cluster, host: Host) -> Iterator[None]:
    with _cut(cluster, host, {CLIENT_HOST, *cluster.hosts}):
        yield


@contextlib.contextmanager
def link_to_one_peer(cluster: Cluster, host: Host) -> Iterator[None]:
    with _cut(cluster, host, {cluster.rng.choice(sorted(cluster.hosts.keys() - {host.name}))}):
        yield


@contextlib.contextmanager
def agent(cluster: Cluster, host: Host) -> Iterator[None]:
    cluster.kill(host.name)
    yield
    cluster.start(host.name)


@contextlib.contextmanager
def engine(cluster: Cluster, host: Host) -> Iterator[None]:
    """Stop the engine and its containers, without an event for the agent."""
    with engine_with_live_restore(cluster, host):
        listeners, host.tasks.listeners = host.tasks.listeners, {}
        for task_id in host.running():
            why = "Docker Engine was stopped"
            host.tasks.end(host.node_id, task_id, 143, host.clock.now_ms(), interrupted=why)
        host.tasks.listeners = listeners
        yield


@contextlib.contextmanager
def engine_with_live_restore(_cluster: Cluster, host: Host) -> Iterator[None]:
    host.tasks.engine_down = True
    yield
    host.tasks.engine_down = False


@contextlib.contextmanager
def disk(cluster: Cluster, host: Host) -> Iterator[None]:
    """Fill the disk that holds the log and the containers. The tasks crash when they write."""
    host.fill_disk(is_full=True)
    cluster.network.changed()
    _crash(host)
    yield
    host.fill_disk(is_full=False)
    cluster.network.changed()


@contextlib.contextmanager
def inodes(_cluster: Cluster, host: Host) -> Iterator[None]:
    """Use up the inodes. The log can still grow, but no container can start."""
    host.has_inodes = False
    _crash(host)
    yield
    host.has_inodes = True


@contextlib.contextmanager
def memory(_cluster: Cluster, host: Host) -> Iterator[None]:
    """Use up the memory, so that the kernel kills every task before it can serve."""
    host.has_memory = False
    for task_id in host.running():
        host.tasks.end(host.node_id, task_id, 137, host.clock.now_ms(), oom_killed=True)
    yield
    host.has_memory = True


@contextlib.contextmanager
def image(cluster: Cluster, host: Host) -> Iterator[None]:
    """Crash the host's tasks, and delete their images from every host and registry."""
    images = {attempt.launch.image for attempt in host.running().values()}
    before = {one: one.missing_images for one in cluster.hosts.values()}
    for one in before:
        one.missing_images = one.missing_images | images
    _crash(host)
    yield
    for one, missing in before.items():
        one.missing_images = missing


FAULTS: tuple[Fault, ...] = (
    *(host,) * 7, engine, engine, engine_with_live_restore, agent, disk, inodes, memory, link,
    link_to_one_peer, image,
)  # fmt: skip
