"""Install and uninstall the agent as a systemd service."""

import asyncio
import contextlib
import os
import re
import shutil
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from cube.agent.addresses import SystemHost, nat_notice
from cube.agent.drivers import runs_processes
from cube.agent.offline.old_data import has_old_data
from cube.cli.conceal import conceal_join_token
from cube.cli.exits import FAILED, NOT_FOUND, TIMED_OUT, CommandError
from cube.cli.install import systemd
from cube.cli.install.host import (
    PROGRAM,
    check_data_dir_unused,
    check_host,
    find_program,
    groups_of,
    make_user,
    place,
    read_config,
    sudo_prefix,
    write,
)
from cube.cli.install.host_config import changed, template, values_of
from cube.cli.install.join_token import TOKEN_FILE, token_to_join
from cube.cli.install.ownership import check_data_directory, check_root_only
from cube.cli.install.systemd import NAME, UNIT
from cube.cli.install.unit_file import CONFIG, GENERATED_HEADER, UnitSettings, unit
from cube.cli.output import note, out
from cube.cli.tokenfile import read_token
from cube.config import Config, Switch
from cube.drivers.docker.engine.settings import CONTAINERS_GROUP
from cube.drivers.process.settings import CGROUP_PARENT, CGROUP_ROOT
from cube.drivers.task_files import ROOTS
from cube.model.diagnostics.path_faults import firewalld_command
from cube.model.errors import Unavailable
from cube.model.levels import MOVE_DATA_HINT, NO_UPGRADE
from cube.model.parsing.addresses import is_loopback, join_address
from cube.model.units import plural
from cube.network.adapters.linux.tools import attempt

# An agent takes a second to start and a few more to join. It waits indefinitely if the cluster is
# unreachable, so a timeout is needed.
READY_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.2
STOP_TIMEOUT_MS = 10_000  # time allowed for tasks to shut down, equal to the default stop_timeout


def install(
    join_token: str | None, token_file: str | None, user: str | None, flags: Mapping[str, Any]
) -> None:
    """Install and start the agent's service, and wait until it is ready.

    `flags` holds the command-line options to save in the configuration file (see `values_of`).
    Raise CommandError on failure.
    """
    conceal_join_token()
    # prevent child processes from inheriting the token
    token = os.environ.pop("CUBE_JOIN_TOKEN", "")
    check_host("install")
    if join_token or token_file:
        token = join_token or read_token(token_file or "", "join token")
    unit_before = _read(UNIT)
    if user is None:
        found = re.search(r"^User=(.+)$", unit_before, re.MULTILINE)
        user = found[1] if found else ""
    user = "" if user == "root" else user
    # Check file ownership even with a service user, because the unit's ExecStartPre lines run as
    # root.
    check_root_only(find_program(), Path(CONFIG), is_one_file=PROGRAM in os.environ)
    before = systemd.service_status()
    text = _read(CONFIG)
    text = changed(text or template(), values_of(flags, text), CONFIG)
    config = read_config(text)
    check_data_directory(Path(config.node.data_dir), user, Path(CONFIG))
    if has_old_data(Path(config.node.data_dir)):
        what = f"cannot use the data in {config.node.data_dir}"
        raise CommandError(FAILED, what, NO_UPGRADE, MOVE_DATA_HINT)
    config = place(config)
    if not before.is_active:
        check_data_dir_unused(Path(config.node.data_dir))
    if user:
        make_user(user, Path(config.node.data_dir))
        # Set the data directory explicitly, or the agent would use one in the user's home.
        text = changed(text, {"node.data_dir": config.node.data_dir}, CONFIG)
    if token := token_to_join(token, flags["join"], Path(config.node.data_dir)):
        write(TOKEN_FILE, token + "\n", 0o600, user)
        text = changed(text, {"auth.join_token_file": TOKEN_FILE}, CONFIG)
    settings = UnitSettings(
        program=find_program(),
        data_dir=config.node.data_dir,
        user=user,
        groups=groups_of(user),
        runs_processes=runs_processes(config),
    )
    _back_up_custom_unit(unit_before)
    has_changed = write(CONFIG, text, 0o644) | write(UNIT, unit(settings), 0o644)
    ready = _start(before, has_changed=has_changed)
    _remove_join_token()  # the node has joined and no longer needs the token
    config = place(read_config(text))  # the node may have learned its address from the cluster
    _warn_of_firewalld(config)
    _warn_of_missing_tools(config)
    _print_summary(config, ready, has_changed=has_changed or not before.is_active)


def _warn_of_firewalld(config: Config) -> None:
    """Print the firewalld command to run if firewalld is active and blocks Cube's interfaces."""
    interface = config.network.interface
    with contextlib.suppress(Unavailable):  # firewalld is not installed
        is_running = attempt("firewall-cmd", "--state").returncode == 0
        query = ("--zone=trusted", f"--query-interface={interface}+")
        if is_running and attempt("firewall-cmd", *query).returncode:
            note("warning: firewalld blocks the network between tasks on this host")
            note(f"  try: {firewalld_command(interface)}")


def _warn_of_missing_tools(config: Config) -> None:
    """Warn if the host has Docker but lacks the tools to move and back up volumes."""
    if config.drivers.docker.enabled is Switch.OFF or not shutil.which("dockerd"):
        return
    # Imported lazily, because it loads the Docker SDK.
    from cube.volumes.adapters import toolbox_image

    programs = ("rsync", "restic", "tar")
    if missing := [name for name in programs if not toolbox_image.find_program(name)]:
        note(f"warning: moving and backing up volumes needs {' and '.join(missing)} on this host")
        note(f"  try: {sudo_prefix()}apt-get install {' '.join(missing)}")


def _read(path: str) -> str:
    try:
        return Path(path).read_text()
    except FileNotFoundError:
        return ""


def _back_up_custom_unit(unit_before: str) -> None:
    """Back up the existing unit file if it was written manually."""
    if unit_before and not unit_before.startswith(GENERATED_HEADER):
        write(f"{UNIT}.old", unit_before, 0o644)
        note(f"saved the existing service file as {UNIT}.old")


def _remove_join_token() -> None:
    if Path(TOKEN_FILE).exists():
        Path(TOKEN_FILE).unlink()
        write(CONFIG, changed(_read(CONFIG), {"auth.join_token_file": None}, CONFIG), 0o644)


def _start(before: systemd.Service, *, has_changed: bool) -> str:
    """Start or restart the service as needed, and return the agent's status once it is ready.

    On failure, raise a CommandError that includes the last lines of the agent's log.
    """
    if has_changed:
        systemd.call("daemon-reload")
    systemd.call("enable", "--quiet", NAME)
    is_new = has_changed or not before.is_active
    # Stop the service first, so that an old agent in a restart loop is not mistaken for the new
    # agent.
    if is_new:
        systemd.call("stop", NAME)
        # Read the restart counter again, because stopping the service may have reset it.
        before = systemd.service_status()
    end = systemd.journal_end()
    if is_new:
        systemd.call("start", "--no-block", NAME)
    shown = ""
    deadline = time.monotonic() + READY_TIMEOUT_S
    while True:
        service = systemd.service_status()
        has_started = not is_new or service.run not in ("", before.run)
        if has_started and service.is_ready:
            return service.status_text
        if has_started and (
            service.state == "failed" or (is_new and service.restarts not in (0, before.restarts))
        ):
            ended = f"the agent exited with code {service.exit_code}"
            raise CommandError(
                FAILED,
                ended
                if service.state == "failed"
                else "the agent exits whenever systemd starts it",
                systemd.log_since(end),
                f"journalctl -u {NAME}    shows the full log",
            )
        if has_started and service.status_text != shown:
            shown = service.status_text
            note(shown)
        if time.monotonic() > deadline:
            raise CommandError(
                TIMED_OUT,
                "the agent is running, but not ready yet",
                systemd.log_since(end) or shown,
                f"systemctl status {NAME}    shows its progress; the agent keeps trying",
            )
        time.sleep(POLL_INTERVAL_S)


def _print_summary(config: Config, ready: str, *, has_changed: bool) -> None:
    advertise = config.bind.advertise
    public = config.bind.public or advertise
    out(ready if has_changed else f"nothing changed; {ready}")
    out(f"  service            {NAME}: systemctl status {NAME}, journalctl -u {NAME}")
    out(f"  configuration      {CONFIG}")
    out(f"  API and dashboard  https://{join_address(public, config.bind.http)}/ui/")
    if config.is_behind_nat:
        out(f"  behind NAT         {nat_notice(config)}")
    if is_loopback(advertise):
        host_address = SystemHost().address() or "ADDRESS"
        out("  other hosts        cannot reach this node; to let them join:")
        out(f"                     {sudo_prefix()}cube agent install --advertise {host_address}")
    else:
        out(
            f"  next host          {sudo_prefix()}cube cluster join-token    prints its join command"
        )


def uninstall(*, stop_tasks: bool, purge: bool) -> None:
    """Stop and remove the agent's service. Raise CommandError on failure."""
    stop_tasks = stop_tasks or purge
    check_host("uninstall")
    is_installed = Path(UNIT).exists()
    if not is_installed and not stop_tasks:
        raise CommandError(NOT_FOUND, "the agent is not installed as a service on this host")
    try:
        config = read_config(_read(CONFIG))
    except CommandError:
        if stop_tasks:
            raise
        config = read_config("")  # an invalid config file must not block uninstalling
    data_dir = Path(config.node.data_dir)
    if is_installed:
        text = _read(UNIT)
        _back_up_custom_unit(text)
        # Stop the agent with SIGINT, because SIGTERM would make the cluster wait for the agent to
        # restart.
        write(UNIT, text.replace("\nKillMode=", "\nKillSignal=SIGINT\nKillMode="), 0o644)
        systemd.call("daemon-reload")
        systemd.call("disable", "--quiet", "--now", NAME)
        Path(UNIT).unlink()
        systemd.call("daemon-reload")
        # an invalid config file must not block uninstalling
        with contextlib.suppress(CommandError):
            _remove_join_token()
        note("removed the service; the agent has stopped")
    if stop_tasks:
        count = _stop_tasks(config, purge=purge) if data_dir.exists() else 0
        note(f"stopped {plural(count, 'task')}")
    else:
        note(
            "this host's tasks keep running; the cluster's other nodes will replace them within seconds"
        )
        note(f"to stop them: {sudo_prefix()}cube agent uninstall --stop-tasks")
    if purge:
        from cube.cli.install.purge import purge_host  # loads the Docker SDK

        purge_host(config)
        return
    note(f"not removed: {data_dir} (this node's state), volumes, {CONFIG}")
    for leftover in _leftovers():
        note(f"  and {leftover}")
    note(f"to delete them: {sudo_prefix()}cube agent uninstall --purge")
    note("this node is still in the cluster; remove it with cube node rm NAME on another node")


def _leftovers() -> list[str]:
    """Describe what remains on this host after uninstalling.

    The node's state and configuration are not included.
    """
    leftovers = [
        "images that tasks used, including the cluster's own, and cube-tools* (docker image ls)"
    ]
    leftovers.append(f"{find_program()} (the program)")
    if PROGRAM in os.environ:
        leftovers.append(f"{Path(sys.prefix).parent} (the unpacked program)")
    paths = [path for root in ROOTS for path in Path(root).glob("cube-[0-9]*")]
    cgroups = Path(CGROUP_ROOT)
    paths += [*cgroups.glob(CGROUP_PARENT), *cgroups.glob(f"*/{CGROUP_PARENT}")]
    paths += cgroups.glob(CONTAINERS_GROUP)
    return leftovers + [f"{path} (until the next boot)" for path in sorted(paths)]


def _stop_tasks(config: Config, *, purge: bool) -> int:
    """Stop this host's tasks and return how many were running."""
    from cube.agent.offline.cleanup import end_tasks

    try:
        return asyncio.run(end_tasks(config, STOP_TIMEOUT_MS, purge=purge))
    except Unavailable as error:
        raise CommandError(FAILED, "cannot stop the tasks", str(error)) from None
