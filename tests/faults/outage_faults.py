"""The faults and the harmless events of the outage campaign. Each lasts as long as its block."""

import contextlib
import io
import json
import os
import signal
import subprocess
import tarfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import docker

from tests.faults.data.databases import connect
from tests.faults.networked import SERVER, add_server
from tests.faults.observer import judge
from tests.faults.outages import DISK_MIB, LEAK_FILE, Stage, disk_of

INODES = 1_000_000
CRASH_SHARE = 0.6  # of the faults that tasks would otherwise outlive
Event = Callable[[Stage], contextlib.AbstractContextManager[None]]


def _task_pids(stage: Stage) -> list[int]:
    with connect(stage.hosts.engine(stage.victim.number)) as client:
        found = map(client.inspect_container, stage.containers(stage.victim))
        return [one["State"]["Pid"] for one in found if one["State"]["Pid"]]


def _crash(pids: list[int]) -> None:
    """Kill tasks, so that they need whatever the fault has taken away."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def _maybe_crash(stage: Stage, pids: list[int]) -> None:
    if pids and stage.rng.random() < CRASH_SHARE:
        stage.story.append("its tasks crash")
        _crash(pids)


@contextlib.contextmanager
def host(stage: Stage) -> Iterator[None]:
    victim, hosts = stage.victim, stage.hosts
    forecast = json.loads(stage.cube("plan", "lose", "-o", "json", codes=(0, 1)))
    [stage.seen.forecast] = [one for one in forecast["hosts"] if one["node"] == victim.name]
    stage.seen.fault_s = time.time()
    hosts.set_plugged(victim.number, False)  # first, or its kernel would close connections
    victim.kill()
    hosts.crash(victim.number)
    yield
    hosts.set_plugged(victim.number, True)
    hosts.start_engine(victim.number, "--no-live-restore")
    stage.cluster.start(victim)


@contextlib.contextmanager
def engine(stage: Stage) -> Iterator[None]:
    number, hosts = stage.victim.number, stage.hosts
    how = stage.rng.choice((signal.SIGTERM, signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP))
    stage.story.append(how.name)
    pids = [] if how is signal.SIGTERM else _task_pids(stage)
    if how is signal.SIGSTOP:
        os.kill(hosts.engine_pid(number), how)
        try:
            _maybe_crash(stage, pids)
            yield
        finally:
            os.kill(hosts.engine_pid(number), signal.SIGCONT)
    else:
        hosts.kill_engine(number, how)
        _maybe_crash(stage, pids)
        yield
        hosts.start_engine(number, "--no-live-restore")


@contextlib.contextmanager
def agent(stage: Stage) -> Iterator[None]:
    how = stage.rng.choice((signal.SIGKILL, signal.SIGSTOP))
    stage.story.append(how.name)
    stage.victim.signal(how)
    _maybe_crash(stage, _task_pids(stage))
    yield
    if how is signal.SIGSTOP:
        stage.victim.signal(signal.SIGCONT)
    else:
        stage.victim.kill()
        stage.cluster.start(stage.victim)


@contextlib.contextmanager
def _exhausted(stage: Stage, option: Callable[[os.statvfs_result], str]) -> Iterator[None]:
    """Shrink the file system of the engine, and sometimes the agent's too, to what is in use."""

    def remount(path: Path, options: str) -> int:
        return subprocess.run(["mount", "-o", f"remount,{options}", path], check=False).returncode

    paths = [stage.hosts.engine_data(stage.victim.number), disk_of(stage.victim)]
    paths = paths[: stage.rng.randint(1, 2)]
    stage.story.append("the engine's and the agent's" if paths[1:] else "the engine's")
    for path in paths:
        # This fails if a file has grown in the meantime.
        assert any(remount(path, option(os.statvfs(path))) == 0 for _ in range(10))
    _crash(_task_pids(stage))
    yield
    for path in paths:
        assert remount(path, f"size={DISK_MIB}m,nr_inodes={INODES}") == 0


def disk(stage: Stage) -> contextlib.AbstractContextManager[None]:
    return _exhausted(stage, lambda usage: f"nr_blocks={usage.f_blocks - usage.f_bfree}")


def inodes(stage: Stage) -> contextlib.AbstractContextManager[None]:
    return _exhausted(stage, lambda usage: f"nr_inodes={usage.f_files - usage.f_ffree}")


@contextlib.contextmanager
def memory(stage: Stage) -> Iterator[None]:
    """Make the victim's tasks exceed their memory limits whenever they start."""

    def write_leak_files(content: bytes) -> None:
        packed, entry = io.BytesIO(), tarfile.TarInfo(LEAK_FILE)
        entry.size = len(content)
        with tarfile.open(fileobj=packed, mode="w") as tar:
            tar.addfile(entry, io.BytesIO(content))
        with connect(stage.hosts.engine(stage.victim.number)) as client:
            for container in stage.containers(stage.victim, all=True):
                with contextlib.suppress(docker.errors.NotFound):
                    client.put_archive(container, "/", packed.getvalue())

    write_leak_files(b"1")
    _crash(_task_pids(stage))
    yield
    write_leak_files(b"")
    # Kills for lack of memory are reported for ten minutes, unless a new version is deployed.
    for job in stage.jobs:
        if stage.victim.name in job.service.nodes:
            stage.deploy(job, version=2)


@contextlib.contextmanager
def link(stage: Stage) -> Iterator[None]:
    """Cut the victim off from the other hosts, in both directions or one, or only its tunnel."""
    number, hosts = stage.victim.number, stage.hosts
    how = stage.rng.choice(("both ways", "inbound", "outbound", "tunnel"))
    stage.story.append(how)
    for other in stage.others:
        if how in ("both ways", "inbound"):
            hosts.cut(other.number, number)
        if how in ("both ways", "outbound"):
            hosts.cut(number, other.number)
    if how == "tunnel":
        rule = f"meta l4proto udp th sport != {stage.victim.gossip} iifname eth0 drop"
        stage.cluster.run(number, "nft", f"add rule inet cube in {rule}")
    yield
    hosts.heal()


@contextlib.contextmanager
def image(stage: Stage) -> Iterator[None]:
    """Remove the victim's containers and images, as `docker system prune --all` might."""
    address = stage.hosts.engine(stage.victim.number)
    with connect(address) as client:
        tags = client.inspect_image(SERVER)["RepoTags"]  # type: ignore[no-untyped-call]
        for tag in tags:
            client.remove_image(tag, force=True)
        for container in stage.containers(stage.victim, all=True):
            client.remove_container(container, force=True)
        client.prune_images()  # type: ignore[no-untyped-call]
    yield
    add_server(address)
    with connect(address) as client:
        if "local:latest" in tags:
            client.tag(SERVER, "local")


@contextlib.contextmanager
def nothing(stage: Stage) -> Iterator[None]:
    yield


@contextlib.contextmanager
def deploy(stage: Stage) -> Iterator[None]:
    for job in stage.jobs:
        stage.deploy(job, version=2)
    yield


@contextlib.contextmanager
def agent_restart(stage: Stage) -> Iterator[None]:
    stage.victim.terminate()
    stage.cluster.start(stage.victim)
    yield


HARMLESS: dict[str, Event] = {"nothing": nothing, "deploy": deploy, "agent-restart": agent_restart}
EVENTS: dict[str, Event] = {
    "host": host,
    "engine": engine,
    "agent": agent,
    "disk": disk,
    "inodes": inodes,
    "memory": memory,
    "link": link,
    "image": image,
    **HARMLESS,
}


def play(stage: Stage, kind: str) -> Counter[str]:
    """Run one round, and return the counts of its checks. Raise AssertionError if one fails."""
    seen = stage.seen
    stage.set_up()
    with stage.observed():
        stage.wait_until_served()
        seen.is_harmless, seen.fault_s = kind in HARMLESS, time.time()
        with EVENTS[kind](stage):
            stage.observe_fault()
            seen.healed_s = time.time()
        stage.wait_until_served()
        stage.wait_for_all_clear()
    broken, counts = judge(seen)
    broken += [f"{name} started with an empty volume" for name in stage.replaced_data()]
    assert not broken, "; ".join(broken)
    stage.cluster.check_alive()
    stage.cluster.check_logs()
    return counts
