"""The entry point of `cube agent`. It loads the configuration, runs a node and returns an exit code."""

import asyncio
import faulthandler
import logging
import os
import signal
import socket
import sys
from collections.abc import Mapping
from pathlib import Path

from cube.agent.addresses import (
    SystemHost,
    nat_notice,
    read_saved_addresses,
    resolve_addresses,
    with_learned_address,
)
from cube.agent.agent import Agent
from cube.agent.drivers import TASKS_DIRECTORY, process_driver_notice
from cube.agent.images import DIRECTORY as BLOBS_DIRECTORY
from cube.agent.offline.old_data import has_old_data
from cube.agent.offline.recovery import RAFT
from cube.agent.runtime.diagnosis import keep_recent_log
from cube.agent.runtime.fatal_errors import EXIT_FAILED, EXIT_TOO_OLD, EXIT_USAGE, Ended
from cube.agent.runtime.gc_tuning import collect_frozen, keep_collections_short
from cube.agent.runtime.logs import configure_logging, print_fatal_error
from cube.agent.runtime.reloading import adopted, changes
from cube.agent.runtime.watchdog import notify_service_manager
from cube.asyncutil.switch_interval import use_short_switch_interval
from cube.cluster.planned_restart import announce_restart
from cube.config import Config, load
from cube.config.settings import HTTP_PORT
from cube.host.descriptors import raise_limit
from cube.host.oom_score import protect_agent
from cube.host.service_manager import ServiceManager
from cube.host.shutdown import is_host_shutting_down
from cube.model.diagnostics.rootless import WITHOUT_ROOT
from cube.model.errors import BadConfig, BadPacket, TooOld, Unavailable
from cube.model.levels import MOVE_DATA_HINT, NO_UPGRADE
from cube.model.parsing.addresses import is_loopback, join_address, with_host
from cube.model.paths import OPERATOR_TOKEN_FILE, default_data_dir
from cube.model.security.join_tokens import join_command
from cube.model.security.trust import format_join_token
from cube.trust.joining.call_back import AddressLearned
from cube.trust.joining.record import RECORD
from cube.volumes.shutdown import SHUTDOWN_S_MAX

EXIT_S_MAX = 30  # the unit's TimeoutStopSec
JOIN_TOKEN_VARIABLES = ("CUBE_JOIN_TOKEN", "CUBE_AUTH_JOIN_TOKEN")

_log = logging.getLogger("cube")


def run(config_file: str | None, flags: Mapping[str, object]) -> int:
    """Run the agent and return its exit code.

    The code is 0 after SIGTERM or SIGINT, 1 after a failed start or a crash, and 2 for invalid
    configuration. For errors that need an operator, see cube.agent.runtime.fatal_errors.
    """
    manager = ServiceManager(os.environ)
    try:
        loaded = load(config_file, os.environ, flags)
    except BadConfig as error:
        return _report_error(error)
    finally:
        for name in JOIN_TOKEN_VARIABLES:  # child processes must not inherit the join token
            os.environ.pop(name, None)
    if has_old_data(Path(loaded.node.data_dir)):
        what = f"cannot use the data in {loaded.node.data_dir}"
        print_fatal_error(what, NO_UPGRADE, MOVE_DATA_HINT)
        return EXIT_TOO_OLD
    try:
        config = resolve_addresses(
            loaded, read_saved_addresses(Path(loaded.node.data_dir)), SystemHost()
        )
    # restarting the agent may help, because a host that is still booting may not have its address
    # yet
    except BadConfig as error:
        _ = _report_error(error)
        return EXIT_FAILED
    if foreign := _foreign_directories(Path(config.node.data_dir)):
        print_fatal_error(
            f"{config.node.data_dir} is not a node's data directory, but contains {', '.join(foreign)}",
            "the agent uses directories with these names and would delete files in them",
            "set --data-dir to an empty or new directory",
        )
        return EXIT_USAGE
    taken = _taken_ports(config)
    for where, flag, why in taken:
        print_fatal_error(
            f"cannot listen on {where}: {why}",
            hint=f"choose another --{flag} port, or stop the agent that is using this port",
        )
    if taken:
        return EXIT_FAILED
    configure_logging(config.logs)
    keep_recent_log()
    files_before = raise_limit()
    protect_agent()
    keep_collections_short()
    faulthandler.enable()  # dump every thread's stack when the watchdog aborts the process
    use_short_switch_interval()
    try:
        reload = ConfigReloader(config_file, flags, loaded)
        asyncio.run(_serve(loaded, config, files_before, manager, reload))
    except KeyboardInterrupt:
        return 0
    except BadConfig as error:
        return _report_error(error)
    except (Unavailable, BadPacket) as error:
        return _report_error(error)
    except BaseExceptionGroup as group:
        return _report_error_group(group)
    return 0


def _report_error_group(group: BaseExceptionGroup[BaseException]) -> int:
    """Report an exception group and return the exit code.

    Expected errors are printed as plain messages. Any other error is logged as a bug, with its
    traceback.
    """
    expected, bugs = group.split((Unavailable, BadPacket, BadConfig))
    codes = (
        [_report_error(error) for error in _leaf_exceptions(expected)]
        if expected is not None
        else []
    )
    if bugs is not None:
        _log.critical("agent_died", exc_info=bugs)
        return EXIT_FAILED
    return max(codes)


def _report_error(error: BaseException) -> int:
    """Print an error and return the matching exit code."""
    match error:
        case BadConfig():
            for problem in error.errors:
                print_fatal_error(f"{problem.path}: {problem.problem}", hint=problem.hint)
            return EXIT_USAGE
        case Ended():
            print_fatal_error(str(error), error.why, error.hint)
            return error.code
        case _:
            print_fatal_error(str(error))
            return EXIT_TOO_OLD if isinstance(error, TooOld) else EXIT_FAILED


def _foreign_directories(data_dir: Path) -> list[str]:
    """Return the existing directories that the agent would use but that no agent created."""
    if os.path.lexists(data_dir / RECORD):
        return []
    return [
        f"{name}/"
        for name in (TASKS_DIRECTORY, RAFT, BLOBS_DIRECTORY)
        if any(files for _, _, files in os.walk(data_dir / name))
    ]


def _taken_ports(config: Config) -> list[tuple[str, str, str]]:
    """Return (address, flag, reason) for each port that cannot be bound.

    This check runs before anything is written to the data directory, because a new cluster would
    otherwise save the unusable port.
    """
    bind = config.bind
    wanted = (
        ("http", bind.http, socket.SOCK_STREAM),
        ("raft", bind.raft, socket.SOCK_STREAM),
        ("gossip", bind.gossip, socket.SOCK_STREAM),
        ("gossip", bind.gossip, socket.SOCK_DGRAM),
    )
    taken: dict[str, tuple[str, str, str]] = {}
    for flag, port, kind in wanted:
        family = socket.AF_INET6 if ":" in bind.address else socket.AF_INET
        with socket.socket(family, kind) as probe:
            if kind == socket.SOCK_STREAM:  # ignore sockets in TIME_WAIT
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((bind.address, port))
            except OSError as error:
                where = join_address(bind.address, port)
                taken[flag] = (where, flag, (error.strerror or str(error)).lower())
    return list(taken.values())


def _leaf_exceptions(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaf_exceptions(inner)]
    return [error]


class ConfigReloader:
    """A callback that reloads the configuration from its original sources."""

    def __init__(self, file: str | None, flags: Mapping[str, object], running: Config) -> None:
        self._file = file
        self._flags = flags
        self._running = running

    def __call__(self, agent: Agent) -> None:
        """Apply the settings that can change at run time. An invalid configuration changes nothing."""
        try:
            loaded = load(self._file, os.environ, self._flags)
        except BadConfig as error:
            for problem in error.errors:
                _log.error("not_reloaded why=%s", problem)
            return
        for sentence in changes(self._running, loaded).sentences():
            _log.info("reloaded: %s", sentence)
        self._running = adopted(self._running, loaded)
        agent.adopt(loaded)
        configure_logging(loaded.logs)


async def _serve(
    loaded: Config,
    config: Config,
    task_files_max: int,
    manager: ServiceManager,
    reload: ConfigReloader,
) -> None:
    """Run an agent, and replace it once if its cluster reaches it at another address."""
    stop = asyncio.Event()
    restart = asyncio.Event()

    async def run_agent(config: Config) -> None:
        agent = Agent(config, task_files_max=task_files_max)
        await _run_agent(agent, config, manager, reload, stop, restart)

    learned = ""
    try:
        await run_agent(config)
    except* AddressLearned as group:
        learned = str(_leaf_exceptions(group)[0])
    if learned:
        _log.info("address_learned advertise=%s instead_of=%s", learned, config.bind.advertise)
        await run_agent(with_learned_address(loaded, learned, SystemHost()))


async def _run_agent(
    agent: Agent,
    config: Config,
    manager: ServiceManager,
    reload: ConfigReloader,
    stop: asyncio.Event,
    restart: asyncio.Event,
) -> None:
    loop = asyncio.get_running_loop()
    # after Ctrl-C, the agent is not expected to restart
    loop.add_signal_handler(signal.SIGINT, stop.set)
    loop.add_signal_handler(signal.SIGTERM, restart.set)
    has_terminal = _has_terminal()

    def on_hangup() -> None:
        # the terminal was closed, so stop instead of reloading
        if has_terminal and not _has_terminal():
            stop.set()
            return
        manager.notify_reloading()
        reload(agent)
        manager.notify(READY="1")

    loop.add_signal_handler(signal.SIGHUP, on_hangup)
    background_tasks = [
        asyncio.create_task(notify_service_manager(manager, agent)),
        asyncio.create_task(_notify_stopping(stop, manager)),
        asyncio.create_task(_stop_on_sigterm(agent, config, manager, restart, stop)),
        asyncio.create_task(collect_frozen()),
    ]
    try:
        await agent.run(stop, lambda ready: _announce(config, ready))
    finally:
        for task in background_tasks:
            task.cancel()


async def _stop_on_sigterm(
    agent: Agent, config: Config, manager: ServiceManager, asked: asyncio.Event, stop: asyncio.Event
) -> None:
    await asked.wait()
    try:
        if await is_host_shutting_down():
            manager.notify(EXTEND_TIMEOUT_USEC=f"{(SHUTDOWN_S_MAX + EXIT_S_MAX) * 10**6}")
            await agent.prepare_for_host_shutdown()
        else:
            await announce_restart(
                agent.cluster, config.cluster.restart_grace_ms, agent.is_guarding
            )
    finally:
        stop.set()


async def _notify_stopping(stop: asyncio.Event, manager: ServiceManager) -> None:
    await stop.wait()
    manager.notify(STOPPING="1", STATUS="stopping; tasks keep running")


def _has_terminal() -> bool:
    return any(os.isatty(number) for number in range(3))


def _announce(config: Config, agent: Agent) -> None:
    scheme = "http" if config.insecure else "https"
    lines = [
        f"Cube agent {agent.name} is ready.",
        f"  API and dashboard  {scheme}://{with_host(agent.http_address, config.bind.public)}/ui/",
        f"  data directory     {config.node.data_dir}",
        *_next_node_lines(config, agent),
    ]
    if notice := process_driver_notice(config, is_root=is_root()):
        lines.insert(3, f"  process jobs       {notice}")
    if config.is_behind_nat:
        lines.insert(3, f"  behind NAT         {nat_notice(config)}")
    if not is_root():
        first, *others = WITHOUT_ROOT
        lines += [f"  without root       {first}", *(f"{'':21}{line}" for line in others)]
    sys.stdout.write("\n".join(lines) + "\n")
    sys.stdout.flush()


def _next_node_lines(config: Config, agent: Agent) -> list[str]:
    """Return the lines of the startup banner that explain how to add another node.

    The agent that created the cluster prints a join token once. It prints the token only to a
    terminal, because other users may be able to read redirected output. A token that comes from
    `secret_file` is never printed.
    """
    if config.insecure:
        line = f"cube agent --insecure --join {agent.http_address} {_second_agent_flags(config, agent)}"
        return [f"  another node       {line}"]
    token_hint = "  another node       cube cluster join-token   (prints the command to run there)"
    is_here_only = is_loopback(agent.advertise)
    if agent.join_token is None:
        return [token_hint]
    join_lines = [token_hint]
    if not config.cluster.secret_file and sys.stdout.isatty():
        line = join_command(agent.http_address, format_join_token(agent.join_token))
        label = "on the next host "
        if is_here_only:
            label = "on this host too "
            line += f" {_second_agent_flags(config, agent)}"
        join_lines = [f"  {label}  {line}", "  after an hour      cube cluster join-token"]
    lines = [
        f"  operator's token   {config.node.data_dir}/{OPERATOR_TOKEN_FILE}",
        *_cli_export_lines(config, agent),
        *join_lines,
    ]
    if is_here_only:
        here = SystemHost().address() or "ADDRESS"
        is_usual = config.node.data_dir == default_data_dir(os.environ, is_root=is_root())
        data_dir = "" if is_usual else f" --data-dir {config.node.data_dir}"
        lines += [
            "  other hosts        cannot reach this node; to let them join, restart it with",
            f"                     cube agent{data_dir} --advertise {here}",
        ]
    return lines


def _second_agent_flags(config: Config, agent: Agent) -> str:
    """Return flags for starting a second agent on this host with different ports and data directory."""
    data_dir = f"--data-dir {config.node.data_dir}-2"
    head, _, last = agent.advertise.rpartition(".")
    if last.isdigit() and 0 < int(last) < 254:
        return f"--bind {head}.{int(last) + 1} {data_dir}"
    # IPv6 has only one loopback address, so the second agent needs different ports
    bind = config.bind
    ports = f"--http {bind.http + 10} --raft {bind.raft + 10} --gossip {bind.gossip + 10}"
    return f"--bind {agent.advertise} {ports} {data_dir}"


def _cli_export_lines(config: Config, agent: Agent) -> list[str]:
    """Return the `export` line that the CLI needs if the data directory or address is not the default."""
    variables = []
    if config.node.data_dir != default_data_dir(os.environ, is_root=is_root()):
        variables.append(f"CUBE_DATA_DIR={os.path.abspath(config.node.data_dir)}")
    address = with_host(agent.http_address, config.local_address if config.is_behind_nat else "")
    if address != join_address("127.0.0.1", HTTP_PORT):
        variables.append(f"CUBE_ADDR={address}")
    return [f"  another terminal   export {' '.join(variables)}"] if variables else []


def is_root() -> bool:
    return os.geteuid() == 0
