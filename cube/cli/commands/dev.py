"""The `cube dev` command, which runs a temporary local cluster with one process per agent."""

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

from cube.cli.app_addresses import print_answers
from cube.cli.commands.dev_leftovers import (
    LOCK,
    PREFIX,
    clean_up_abandoned_clusters,
    end_tasks,
    hold,
    remove,
    stop_agents,
)
from cube.cli.context import Count, Settings, command
from cube.cli.exits import FAILED, CommandError, print_error
from cube.cli.files.job_files import FORMATS, JobFiles, ReadJob, check_local_processes, read_job
from cube.cli.files.read_gate import allow_read_option
from cube.cli.files.stored_values import store
from cube.cli.job_state import serves
from cube.cli.output import Style, note, note_each, out
from cube.cli.platforms import require_node_support
from cube.cli.target import LOCAL_CONTEXT, learn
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
# Each node uses three ports (HTTP, Raft and gossip). Spacing nodes ten ports apart makes it easy to
# see which node owns a port.
PORT_STEP = 10
# Offset of the port that is bound to reserve a block of ports. The reservation gives concurrent
# runs of `cube dev` different blocks.
PORT_CLAIM = 9
PORT_BLOCKS = 50  # number of port blocks to try if the first one is in use
NODES_MAX = 9  # additional agents would just compete for the same few CPU cores
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
START_TIMEOUT_S = 60.0
STOP_TIMEOUT_S = 15.0
QUIET_S = 2.0  # print a message if a wait takes longer than this


@dataclass
class DevAgent:
    """An agent of the temporary cluster, with its port, data directory and process."""

    name: str
    http: int
    directory: Path
    process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.http}"

    @property
    def url(self) -> str:
        """Return the agent's URL with an explicit `http://` scheme.

        Without a scheme, the CLI uses HTTPS if the user already has a cluster CA or a token.
        """
        return f"http://{self.address}"

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None


@dataclass
class DevCluster:
    """The state of a dev cluster: its agents, and whether shutdown has been requested."""

    directory: Path
    agents: list[DevAgent] = field(default_factory=list)
    claim: socket.socket | None = None  # socket that reserves the cluster's port block
    is_complete: bool = False
    is_default_target: bool = False  # whether CLI commands use this cluster without --addr
    is_ending: bool = False

    def interrupt(self, _signal: int, _frame: FrameType | None) -> None:
        """Handle a stop signal by setting `is_ending` and raising KeyboardInterrupt.

        The flag is needed because Python discards exceptions raised while it finalizes an object.
        """
        self.is_ending = True
        raise KeyboardInterrupt

    def client(self) -> Client:
        """Return a client for the agents that are still running, since the user may have killed
        some of them.
        """
        alive = [agent.url for agent in self.agents if agent.is_running]
        return Client(alive or [self.agents[0].url])


@command("dev")
@click.option("--nodes", type=Count(1, NODES_MAX), default=3, help="Number of agents (default: 3).")
@click.option(
    "-f",
    "--run",
    "names",
    multiple=True,
    metavar="NAME|FILE",
    help="Build and run compose files, a job file or hello.",
)
@click.option("--keep", is_flag=True, help="Keep the cluster's data on exit.")
@allow_read_option
def dev(settings: Settings, nodes: int, names: tuple[str, ...], keep: bool) -> int:
    """Start a temporary cluster of real agents on this machine, for testing jobs and failures.
    Ctrl-C stops everything it started."""
    require_node_support("dev")
    files = JobFiles(names)
    first = _first_job(files) if names else None
    clean_up_abandoned_clusters()
    cluster = DevCluster(Path(tempfile.mkdtemp(prefix=PREFIX)))
    # Tasks need permission to traverse this directory in order to reach their working directories.
    cluster.directory.chmod(0o711)
    hold(cluster.directory)
    # SIGINT is ignored by default in a command that a script starts with `&`.
    for number in STOP_SIGNALS:
        signal.signal(number, cluster.interrupt)
    code = 0
    try:
        note(f"Starting {plural(nodes, 'agent')} in {cluster.directory} …")
        _start(cluster, nodes)
        _print_drivers(cluster.client())
        if first is not None:
            _run_job(settings, cluster, files, first)
        _print_cluster(settings, cluster, first.name if first else "")
        _wait_for_agents_to_exit(cluster)
        note("all agents have stopped")
        code = FAILED
    except KeyboardInterrupt:
        note("\nStopping everything …")
    finally:
        # A second Ctrl-C must not interrupt the cleanup and leave tasks running.
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        _stop(cluster)
        end_tasks(cluster.directory, keep_volumes=keep)
        if keep:
            (cluster.directory / LOCK).unlink(missing_ok=True)
            note(f"The data is kept in {cluster.directory}")
        else:
            remove(cluster.directory)
    return code


def _first_job(files: JobFiles) -> ReadJob:
    """Load the packaged example with the given name, or read the files if there is none.

    Raise CommandError if the job cannot be read, or cannot run on this machine.
    """
    from importlib import resources

    from cube.cli.commands.dev_project import adapt_project

    packaged = resources.files("cube") / "examples" / f"{files.names[0]}.toml"
    if len(files.names) == 1 and packaged.is_file():
        text = packaged.read_text()
        # The Python interpreter bundled with Cube may be the only one on the host.
        if shutil.which("python3") is None:
            text = text.replace('"python3"', f'"{sys.executable}"')
        return ReadJob(text.encode(), FORMATS["toml"])
    read = read_job(files)
    note_each(read.notes)
    check_local_processes(read)
    return adapt_project(read)


# Starting the cluster


def _start(cluster: DevCluster, nodes: int) -> None:
    base, cluster.claim = _claim_ports(nodes)
    if base != PORT_FIRST:
        note(
            f"The default ports ({PORT_FIRST} and up) are in use, possibly by another cluster; "
            f"using {base} instead …"
        )
    for number in range(nodes):
        http = base + PORT_STEP * number
        agent = DevAgent(f"n{number + 1}", http, cluster.directory / f"n{number + 1}")
        cluster.agents.append(agent)
        agent.process = _spawn(agent, nodes, join=cluster.agents[0] if number else None)
    deadline = time.monotonic() + START_TIMEOUT_S
    while not _is_complete(cluster):
        dead = [agent for agent in cluster.agents if not agent.is_running]
        if dead:
            raise CommandError(FAILED, f"agent {dead[0].name} stopped", _last_lines(dead[0]))
        if time.monotonic() > deadline:
            raise CommandError(
                FAILED,
                f"the cluster is not ready after {START_TIMEOUT_S:g} s",
                _last_lines(cluster.agents[0]),
            )
        time.sleep(0.1)
    cluster.is_complete = True


def _claim_ports(nodes: int) -> tuple[int, socket.socket]:
    """Reserve the first free block of ports. Return its base port and the socket that reserves it."""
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
    raise CommandError(FAILED, "no free ports found at or above 7700")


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
    # Agents must not import modules from the current directory, which may be an untrusted project.
    # The single-file distribution needs -I and -S, and -I implies -P.
    isolated = ("-I", "-S") if sys.flags.isolated else ("-P",)
    arguments = [sys.executable, *isolated, "-m", "cube", *_arguments(agent)]
    if join is not None:
        arguments += ["--join", join.address]
    with open(agent.directory / "agent.log", "ab", opener=_open_private) as log:
        # Use a new session so that Ctrl-C reaches only `cube dev`, which controls the shutdown
        # order.
        return subprocess.Popen(
            arguments,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            env={**os.environ, **_resource_share_env(nodes)},
        )


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _arguments(agent: DevAgent) -> list[str]:
    return [
        "agent",
        "--insecure",
        "--private",
        *("--data-dir", str(agent.directory)),
        *("--name", agent.name),
        *("--http", str(agent.http)),
        *("--raft", str(agent.http + 1)),
        *("--gossip", str(agent.http + 2)),
    ]


def _resource_share_env(nodes: int) -> dict[str, str]:
    """Return the environment variables that give each node an equal share of the host.

    Otherwise every node would offer the host's full capacity.
    """
    cores = os.cpu_count() or 1
    pages, page_bytes = os.sysconf("SC_PHYS_PAGES"), os.sysconf("SC_PAGE_SIZE")
    return {
        "CUBE_NODE_CPU": f"{1000 * cores // nodes / 1000:.3f}",
        "CUBE_NODE_MEMORY": str(pages * page_bytes // nodes),
        # Disable these grace periods, so that a user who stops an agent immediately sees what
        # happens to its tasks.
        "CUBE_CLUSTER_AGENT_GRACE": "0s",
        "CUBE_CLUSTER_RESTART_GRACE": "0s",
    }


def _is_complete(cluster: DevCluster) -> bool:
    """Return True if there is a quorum and all nodes are ready with a healthy process driver."""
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
        note(f"Docker Engine {version} found: you can run both container jobs and process jobs.")
    else:
        why = docker.reason if docker is not None else "disabled"
        note(
            f"no Docker Engine ({why}): process jobs will run, but container jobs will stay pending"
        )
    if os.geteuid() != 0:
        note(f"Without root, {' '.join(WITHOUT_ROOT)}.")


# Running the first job and suggesting commands


def _run_job(settings: Settings, cluster: DevCluster, files: JobFiles, first: ReadJob) -> None:
    from cube.cli.images.build import ensure_images
    from cube.cli.images.bundles import send_bundles

    client = cluster.client()
    if first.builds:
        local = Settings()  # `settings` may select one of the user's real clusters
        local.take(addr=cluster.agents[0].url)
        ensure_images(local, files, first.builds, first.spec, is_built=True)
    send_bundles(client, first.to_send)
    store(client, first.name, first.to_store)
    changed = client.submit(
        first.data, first.content_type, format_=first.format_, origin=FILES, project=first.project
    )
    for warning in changed.warnings:
        note(f"warning: {warning}")
    note(f"Running {changed.name} …")
    watch = Watch(
        client=client,
        job=changed.name,
        version=changed.version,
        timeout_s=settings.timeout_s,
        deployment=changed.deployment_id,
        shown=display(settings),
    )
    try:
        watch.until_done()
    except CommandError as error:  # Keep the cluster running so that the user can investigate.
        print_error(error.what, error.why, error.hint)


def _print_cluster(settings: Settings, cluster: DevCluster, project: str) -> None:
    """Print the addresses and some commands. `project` names the compose job, if there is one."""
    style = Style(settings)
    client = cluster.client()
    leader = client.status().leader
    out()
    for agent in cluster.agents:
        assert agent.process is not None
        role = style.paint("  leader", "cyan") if leader and leader.name == agent.name else ""
        out(f"  {agent.name}  pid {agent.process.pid}  {agent.url}/ui/{role}")
    tasks = [task for task in client.tasks() if serves(task)]
    if project:
        out()
        print_answers(client.services(project))
    for task in () if project else tasks:
        for port in task.ports.values():
            address = join_address(port.address or task.address or "?", port.host)
            out(f"  {task.name} on {task.node_name}  http://{address}/")
    survivor = next((a for a in cluster.agents if leader is None or a.name != leader.name), None)
    victim = next((a for a in cluster.agents if leader and a.name == leader.name), None)
    cluster.is_default_target = cluster.agents[0].http == PORT_FIRST and uses_default_address(
        settings
    )
    # Save all addresses, so that commands fail over when the first node is killed.
    if cluster.is_default_target:
        learn(Contexts(os.environ), LOCAL_CONTEXT, client)
    here = "" if cluster.is_default_target else f"--addr {cluster.agents[0].url} "
    out("\nTry these in another terminal:")
    out(f"  {_program_name()} {here}ps")
    out(
        f"  {_program_name()} {here}"
        + (f"logs {project}" if project else _suggested_command(tasks))
    )
    if victim is not None and survivor is not None and victim.process is not None:
        out(f"  kill -9 {victim.process.pid}   # the leader; then:")
        out(f"  {_program_name()} {here and f'--addr {survivor.url} '}node ls")
    out("\nCtrl-C stops everything.")
    sys.stdout.flush()


def uses_default_address(settings: Settings) -> bool:
    """Return True if commands run without --addr connect to the default local port over HTTP."""
    try:
        return not settings.target.origin and not settings.credentials.has_any
    # An unknown context or an invalid token is not a reason to stop the cluster.
    except CommandError:
        return False


def _suggested_command(tasks: list[TaskView]) -> str:
    """Return a command for the user to try, based on a running task if there is one."""
    if tasks:
        return f"scale {tasks[-1].job}/{tasks[-1].group}=5"
    return "run --name hi -- sleep 1000"


def _program_name() -> str:
    """Return the command that invokes this program from the current directory."""
    program = Path(os.environ.get("CUBE_PROGRAM") or Path(sys.executable).parent / "cube")
    if shutil.which("cube") == str(program) or not program.exists():
        return "cube"
    try:
        return str(program.relative_to(Path.cwd()))
    except ValueError:
        return str(program)


def _wait_for_agents_to_exit(cluster: DevCluster) -> None:
    reported: set[str] = set()
    while any(agent.is_running for agent in cluster.agents):
        if cluster.is_ending:
            raise KeyboardInterrupt
        for agent in cluster.agents:
            if not agent.is_running and agent.name not in reported:
                reported.add(agent.name)
                note(f"{agent.name} has stopped; the others keep running. To start it again:")
                note(f"  {_program_name()} {shlex.join(_arguments(agent))}")
        time.sleep(0.2)


# Shutting down the cluster


def _stop(cluster: DevCluster) -> None:
    """Stop all tasks and agents gracefully, and kill any that do not exit."""
    if cluster.is_complete and any(agent.is_running for agent in cluster.agents):
        _stop_jobs(cluster)
    for agent in cluster.agents:
        if agent.is_running and agent.process is not None:
            agent.process.terminate()
    deadline = time.monotonic() + STOP_TIMEOUT_S
    for agent in cluster.agents:
        if agent.process is None:
            continue
        try:
            agent.process.wait(max(0.1, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            agent.process.kill()
            agent.process.wait()
    if cluster.is_default_target:
        Contexts(os.environ).forget_local()
    stop_agents(cluster.directory)  # stop any agents that the user restarted manually


def _stop_jobs(cluster: DevCluster) -> None:
    """Stop all jobs gracefully through the API. The caller kills any remaining tasks."""
    try:
        with cluster.client() as client:
            if not client.status().quorum:
                return
            names = [job.name for job in client.jobs()]
            for name in names:
                client.stop_job(name)
            is_quick = wait_until(lambda: all(tasks_gone(client, n) for n in names), QUIET_S)
            if not is_quick:
                note(f"waiting up to {STOP_TIMEOUT_S:g} s for tasks to stop …")
                wait_until(lambda: all(tasks_gone(client, n) for n in names), STOP_TIMEOUT_S)
    except ClientError as error:
        note(f"could not stop the jobs cleanly ({error})")
