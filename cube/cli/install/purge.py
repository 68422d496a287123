"""Delete Cube's data and program from a host whose agent and tasks have stopped."""

import asyncio
import contextlib
import os
import shutil
import sys
from pathlib import Path

from cube.agent.offline.purge import purge_engine
from cube.cli.exits import FAILED, CommandError
from cube.cli.install.host import PROGRAM, find_program, sudo_prefix
from cube.cli.install.systemd import UNIT
from cube.cli.install.unit_file import CONFIG
from cube.cli.output import note
from cube.config import Config, Switch
from cube.drivers.process.accounts import CLAIMS
from cube.drivers.task_files import ROOTS
from cube.host.trees import remove_tree
from cube.model.errors import DriverFailed
from cube.model.paths import default_data_dir
from cube.model.units import listed

NAMED_MAX = 10


def purge_host(config: Config) -> None:
    """Delete everything that is certainly Cube's, and list the rest.

    The program is deleted last, so that the command can be repeated after a CommandError.
    """
    data_dir = Path(config.node.data_dir)
    has_docker = shutil.which("dockerd") or shutil.which("docker")
    uses_docker = has_docker and config.drivers.docker.enabled is not Switch.OFF
    again = f"{sudo_prefix()}cube agent uninstall --purge"
    try:
        if uses_docker and data_dir.exists() and (volumes := asyncio.run(purge_engine(config))):
            note(f"kept volumes that are in use or not Cube's: {listed(volumes, NAMED_MAX)}")
        remove_data_dir(data_dir, Path(default_data_dir({}, is_root=True)))
        for directory in (Path(CLAIMS), Path(f"{UNIT}.d"), Path(CONFIG).parent):
            remove_tree(directory)
        for root in ROOTS:
            for directory in Path(root).glob("cube-[0-9]*"):
                with contextlib.suppress(OSError):  # another agent has files there
                    directory.rmdir()
        _remove_program()
    except DriverFailed as error:
        hint = f"{sudo_prefix()}systemctl start docker && {again}"
        raise CommandError(FAILED, "cannot delete the volumes", str(error), hint) from None
    except OSError as error:
        raise CommandError(FAILED, "cannot delete Cube's files", str(error), again) from None
    note("removed Cube from this host; Docker and the other packages are still installed")
    note("if you are keeping the cluster, remove this node from it: cube node rm NAME")


def remove_data_dir(data_dir: Path, default: Path) -> None:
    """Delete the default data directory. Keep a custom one, which may contain other files."""
    if data_dir.resolve() == default and not data_dir.is_mount():
        remove_tree(default)
    elif data_dir.exists():
        note(f"warning: {data_dir.resolve()} still holds the cluster's keys; delete it yourself")


def _remove_program() -> None:
    if PROGRAM not in os.environ:
        note(f"kept {find_program()}; remove it with the tool that installed it")
        return
    releases = Path(sys.prefix).parent
    for python in list(releases.glob("*/bin/cube-python")):
        remove_tree(python.parents[1])
    with contextlib.suppress(OSError):  # it has other files
        releases.rmdir()
    Path(find_program()).unlink()
