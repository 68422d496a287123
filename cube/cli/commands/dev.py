"""`cube dev`: a throw-away cluster of real agents, each a process of its own."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

import click

from cube.cli.commands.dev_leftovers import (
    LOCK,
    PREFIX,
    end_agents,
    end_all,
    end_tasks,
    hold,
    remove,
)
from cube.cli.context import Count, Settings, command
from cube.cli.exits import FAILED, CommandError, complain
from cube.cli.files.compose import words_of
from cube.cli.files.job_files import FORMATS, JobFiles, ReadJob, read_job
from cube.cli.files.read_gate import allow_read_option
from cube.cli.files.stored_values import store
from cube.cli.job_state import serves
from cube.cli.output import Style, note, out
from cube.cli.target import HERE, learn
from cube.cli.waiting.rollout import Watch, tasks_gone, wait_until
from cube.cli.waiting.watching import display
from cube.client.client import Client
from cube.client.contexts import Contexts
from cube.client.errors import ClientError
from cube.model.diagnostics.rootless import WITHOUT_ROOT
from cube.model.origin import FILES
from cube.model.parsing.addresses import join_address
from cube.model.units import plural
from cube.model.views.tasks import TaskView

PORT_FIRST = 7700
PORT_STEP = 10  # http, raft, gossip, and room to see which node a port is of
PORT_CLAIM = 9  # of a block, bound as long as it is in use: two `cube dev` at once take two blocks
PORT_BLOCKS = 50  # tried in turn when other agents hold the first ports
NODES_MAX = 9  # more would share the same few cores to nobody's benefit
ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
START_S = 60.0
STOP_S = 15.0
QUIET_S = 2.0  # a wait that is longer is told


@dataclass
class DevAgent:
    """One agent of the throw-away cluster: where it listens, what it keeps, and its process."""

    name: str
    http: int
    directory: Path
    process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.http}"

    @property
    def url(self) -> str:
        """For the command line, which speaks HTTPS to who has a cluster's CA or a token already."""
        return f"http://{self.address}"

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None


@dataclass
class DevCluster:
    """What one `cube dev` has started, and whether it was asked to end."""

    directory: Path
    agents: list[DevAgent] = field(default_factory=list)
    claim: socket.socket | None = None  # of its block of ports
    is_complete: bool = False
    is_known_here: bool = False  # commands without an address ask it
    is_ending: bool = False

    def interrupt(self, _signal: int, _frame: FrameType | None) -> None:
        """Python drops what is raised while it cleans an object up: then the flag is left."""
        self.is_ending = True
        raise KeyboardInterrupt

    def client(self) -> Client:
        """Of those that still run: the user may kill some."""
        alive = [agent.url for agent in self.agents if agent.is_running]
        return Client(alive or [self.agents[0].url])


@command("dev")
@click.option("--nodes", type=Count(1, NODES_MAX), default=3, help="Number of agents (default: 3).")
@click.option(
    "--run", "job", metavar="NAME|FILE", help="First job: hello, or a job or compose file."
)
@click.option("--keep", is_flag=True, help="Keep the data after the end.")
@allow_read_option
def dev(settings: Settings, nodes: int, job: str | None, keep: bool) -> int:
    """Start a temporary cluster on this machine, with real agents and real failures. Ctrl-C stops
    everything it started."""
    first = _first_job(job)
    end_all()
    cluster = DevCluster(Path(tempfile.mkdtemp(prefix=PREFIX)))
    cluster.directory.chmod(0o711)  # tasks pass to their own directories below
    hold(cluster.directory)
    for number in ENDING:  # SIGINT is ignored at first in a script's `&`
        signal.signal(number, cluster.interrupt)
    code = 0
    try:
        note(f"Starting {plural(nodes, 'agent')} in {cluster.directory} …")
        _start(cluster, nodes)
        _print_drivers(cluster.client())
        if first is not None:
            _run_job(settings, cluster.client(), first)
        _print_cluster(settings, cluster)
        _sleep_until_all_ended(cluster)
        note("all agents have stopped")
        code = FAILED
    except KeyboardInterrupt:
        note("\nStopping everything …")
    finally:
        for number in ENDING:  # a second Ctrl-C must not leave tasks behind
            signal.signal(number, signal.SIG_IGN)
        _stop(cluster)
        if keep:
            (cluster.directory / LOCK).unlink(missing_ok=True)
            note(f"The data is kept in {cluster.directory}")
        else:
            remove(cluster.directory)
    return code


def _first_job(job: str | None) -> ReadJob | None:
    """The example of that name, or the file. Raises CommandError."""
    if job is None:
        return None
    from importlib.resources import files

    packaged = files("cube") / "examples" / f"{job}.toml"
    if packaged.is_file():
        text = packaged.read_text()
        if shutil.which("python3") is None:  # a host may have none but Cube's own
            text = text.replace('"python3"', f'"{sys.executable}"')
        return ReadJob(text.encode(), FORMATS["toml"])
    return read_job(JobFiles((job,)))


# Start


def _start(cluster: DevCluster, nodes: int) -> None:
    base, cluster.claim = _claim_ports(nodes)
    if base != PORT_FIRST:
        note(f"Ports from {PORT_FIRST} on are in use, by another cluster perhaps: taking {base} …")
    for number in range(nodes):
        http = base + PORT_STEP * number
        agent = DevAgent(f"n{number + 1}", http, cluster.directory / f"n{number + 1}")
        cluster.agents.append(agent)
        agent.process = _spawn(agent, nodes, join=cluster.agents[0] if number else None)
    deadline = time.monotonic() + START_S
    while not _is_complete(cluster):
        dead = [agent for agent in cluster.agents if not agent.is_running]
        if dead:
            raise CommandError(FAILED, f"agent {dead[0].name} stopped", _last_lines(dead[0]))
        if time.monotonic() > deadline:
            raise CommandError(
                FAILED,
                f"the cluster is not ready after {START_S:g} s",
                _last_lines(cluster.agents[0]),
            )
        time.sleep(0.1)
    cluster.is_complete = True


def _claim_ports(nodes: int) -> tuple[int, socket.socket]:
    """The first block of ports of which all are free, and the socket that claims it."""
    for block in range(PORT_BLOCKS):
        base = PORT_FIRST + 100 * block
        claim = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        try:
            claim.bind(("127.0.0.1", base + PORT_CLAIM))
        except OSError:
            claim.close()
            continue
        ports = [base + PORT_STEP * n + kind for n in range(nodes) for kind in range(3)]
        if all(_is_free(port) for port in ports):
            return base, claim
        claim.close()
    raise CommandError(FAILED, "no free ports found from 7700 on")


def _is_free(port: int) -> bool:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(socket.AF_INET, kind) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                return False
    return True


def _spawn(agent: DevAgent, nodes: int, join: DevAgent | None) -> subprocess.Popen[bytes]:
    agent.directory.mkdir(mode=0o700)
    # From the one file, agents must not load a `cube` that lies in the current directory.
    isolated = ("-I", "-S") if sys.flags.isolated else ()
    arguments = [sys.executable, *isolated, "-m", "cube", *_arguments(agent)]
    if join is not None:
        arguments += ["--join", join.address]
    with open(agent.directory / "agent.log", "ab", opener=_for_us_alone) as log:
        # A session of its own: the terminal's Ctrl-C is ours to act on, in our order.
        return subprocess.Popen(
            arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
            env={**os.environ, **_share(nodes)},
        )  # fmt: skip


def _for_us_alone(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _arguments(agent: DevAgent) -> list[str]:
    return [
        "agent", "--insecure", "--data-dir", str(agent.directory), "--name", agent.name,
        "--http", str(agent.http), "--raft", str(agent.http + 1), "--gossip", str(agent.http + 2),
    ]  # fmt: skip


def _share(nodes: int) -> dict[str, str]:
    """Each node has its part of the host, so that three of them do not promise it three times."""
    cores = os.cpu_count() or 1
    pages, page_bytes = os.sysconf("SC_PHYS_PAGES"), os.sysconf("SC_PAGE_SIZE")
    return {
        "CUBE_NODE_CPU": f"{1000 * cores // nodes / 1000:.3f}",
        "CUBE_NODE_MEMORY": str(pages * page_bytes // nodes),
        "CUBE_CLUSTER_RESTART_GRACE": "0s",  # whoever ends an agent wants to see what becomes of its tasks
    }


def _is_complete(cluster: DevCluster) -> bool:
    """Every node is there, ready, and its process driver works."""
    try:
        with cluster.client() as client:
            nodes = client.nodes()
            return (
                len(nodes) == len(cluster.agents)
                and client.status().quorum
                and all(node.status == "ready" and "process" in node.drivers for node in nodes)
                and all(node.drivers["process"].healthy for node in nodes)
            )
    except ClientError:
        return False


def _last_lines(agent: DevAgent) -> str:
    try:
        text = (agent.directory / "agent.log").read_text(errors="replace").rstrip("\n")
    except OSError:
        return ""
    return "\n".join(text.split("\n")[-5:])


def _print_drivers(client: Client) -> None:
    docker = client.nodes()[0].drivers.get("docker")
    if docker is not None and docker.healthy:
        version = docker.attributes.get("version", "")
        note(f"Docker Engine {version} found: container jobs and process jobs run.")
    else:
        why = docker.reason if docker is not None else "switched off"
        note(f"no Docker Engine ({why}): process jobs run, container jobs stay pending")
    if os.geteuid() != 0:
        note(f"Without root, {' '.join(WITHOUT_ROOT)}.")


# The first job, and what to try


def _run_job(settings: Settings, client: Client, first: ReadJob) -> None:
    store(client, first.name, first.to_store)
    changed = client.submit(first.data, first.content_type, format_=first.format_, origin=FILES)
    advice = words_of(client.job(changed.name))
    for warning in changed.warnings:
        note(advice(f"warning: {warning}"))
    note(f"Running {changed.name} …")
    watch = Watch(
        client, changed.name, changed.version, settings.timeout_s, changed.deployment_id,
        shown=display(settings),
    )  # fmt: skip
    watch.advice = advice
    try:
        watch.until_done()
    except CommandError as error:  # the cluster stays, to look into it
        complain(error.what, error.why, error.hint)


def _print_cluster(settings: Settings, cluster: DevCluster) -> None:
    style = Style(settings)
    client = cluster.client()
    leader = client.status().leader
    out()
    for agent in cluster.agents:
        assert agent.process is not None
        role = style.paint("  leader", "cyan") if leader and leader.name == agent.name else ""
        out(f"  {agent.name}  pid {agent.process.pid}  {agent.url}/ui/{role}")
    tasks = [task for task in client.tasks() if serves(task)]
    for task in tasks:
        for port in task.ports.values():
            address = join_address(port.address or task.address or "?", port.host)
            out(f"  {task.name} on {task.node_name}  http://{address}/")
    survivor = next((a for a in cluster.agents if leader is None or a.name != leader.name), None)
    victim = next((a for a in cluster.agents if leader and a.name == leader.name), None)
    cluster.is_known_here = cluster.agents[0].http == PORT_FIRST and is_asked(settings)
    if cluster.is_known_here:  # commands go on with another node once the first is killed
        learn(Contexts(os.environ), HERE, client)
    here = "" if cluster.is_known_here else f"--addr {cluster.agents[0].url} "
    out("\nTry, in another terminal:")
    out(f"  {_cube()} {here}ps")
    out(f"  {_cube()} {here}" + _first_try(tasks))
    if victim is not None and survivor is not None and victim.process is not None:
        out(f"  kill -9 {victim.process.pid}   # the leader; then:")
        out(f"  {_cube()} {here and f'--addr {survivor.url} '}node ls")
    out("\nCtrl-C stops everything.")
    sys.stdout.flush()


def is_asked(settings: Settings) -> bool:
    """Commands without --addr ask the agent at the usual port of this machine, without encryption."""
    try:
        return not settings.target.said_by and not settings.credentials.are_any
    except CommandError:  # a context that there is not, a token that is none: no reason to end
        return False


def _first_try(tasks: list[TaskView]) -> str:
    """With what runs, if anything does."""
    if tasks:
        return f"scale {tasks[-1].job}/{tasks[-1].group}=5"
    return "run --name hi -- sleep 1000"


def _cube() -> str:
    """How this program is called here."""
    program = Path(os.environ.get("CUBE_PROGRAM") or Path(sys.executable).parent / "cube")
    if shutil.which("cube") == str(program) or not program.exists():
        return "cube"
    try:
        return str(program.relative_to(Path.cwd()))
    except ValueError:
        return str(program)


def _sleep_until_all_ended(cluster: DevCluster) -> None:
    told: set[str] = set()
    while any(agent.is_running for agent in cluster.agents):
        if cluster.is_ending:
            raise KeyboardInterrupt
        for agent in cluster.agents:
            if not agent.is_running and agent.name not in told:
                told.add(agent.name)
                note(f"{agent.name} has stopped; the others keep running. To start it again:")
                note(f"  {_cube()} {shlex.join(_arguments(agent))}")
        time.sleep(0.2)


# Stop


def _stop(cluster: DevCluster) -> None:
    """No task, no agent is left: asked first, killed where that does not help."""
    if cluster.is_complete and any(agent.is_running for agent in cluster.agents):
        _end_jobs(cluster)
    for agent in cluster.agents:
        if agent.is_running and agent.process is not None:
            agent.process.terminate()
    deadline = time.monotonic() + STOP_S
    for agent in cluster.agents:
        if agent.process is None:
            continue
        try:
            agent.process.wait(max(0.1, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            agent.process.kill()
            agent.process.wait()
    if cluster.is_known_here:
        Contexts(os.environ).forget_here()
    end_agents(cluster.directory)  # those that the user started again
    end_tasks(cluster.directory)


def _end_jobs(cluster: DevCluster) -> None:
    """Politely, through the API: stop signals, time to end. What that misses is ended after."""
    try:
        with cluster.client() as client:
            if not client.status().quorum:
                return
            names = [job.name for job in client.jobs()]
            for name in names:
                client.stop_job(name)
            is_quick = wait_until(lambda: all(tasks_gone(client, n) for n in names), QUIET_S)
            if not is_quick:
                note(f"waiting up to {STOP_S:g} s for tasks to stop …")
                wait_until(lambda: all(tasks_gone(client, n) for n in names), STOP_S)
    except ClientError as error:
        note(f"could not stop the jobs cleanly ({error})")
