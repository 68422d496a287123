"""The `cube debug` commands, which collect information for bug reports."""

import json
import os
import re

import click

from cube.cli.context import Settings, command, group
from cube.cli.exits import CONFLICT, FAILED, CommandError
from cube.cli.output import note, out
from cube.client.clustertime import now
from cube.model.units import format_size, plural

TIMEOUT_S = 10.0  # timeout per request; data from an unresponsive node is listed as missing
MISSING_SHOWN_MAX = 20

ABOUT = """Cube debug bundle, created by `cube debug bundle` {version} ({build}) at {at}.

cluster/  state as seen by one node    jobs/   versions, and why tasks are not running
nodes/    each node's log, Raft and gossip status, metrics and host details

Hidden: values of variables, arguments, labels, health checks and their output; tokens, keys, passwords.
Not hidden: names, addresses, images, paths, and the agents' logs. Review the files before you share them.

Missing: {missing}
"""


@group("debug")
def debug() -> None:
    """Collect data for bug reports."""


@command("bundle")
@click.argument("file", required=False, metavar="[FILE]")
def bundle(settings: Settings, file: str | None) -> None:
    """Save the cluster's state, logs and metrics to one file for a bug report, omitting secrets."""
    from cube import BUILD, __version__
    from cube.cli.commands.debug_bundle import Bundle, write

    # Report errors before collecting data from the cluster, which is slow.
    if file and os.path.lexists(file):
        raise _file_exists_error(file)
    collected = Bundle(lambda: settings.another_client(TIMEOUT_S))
    collected.collect(lambda text: note(f"{text} …"))
    at = now()
    cluster = re.sub(
        r"[^\w.-]",
        "-",
        str(json.loads(collected.files.get("cluster/status.json", "{}")).get("cluster_name", "")),
    )
    name = f"cube-debug-{cluster or 'cluster'}-{at:%Y%m%d-%H%M%S}"
    missing = "\n  ".join(["", *collected.missing]) if collected.missing else "nothing"
    about = ABOUT.format(
        version=__version__, build=BUILD, at=f"{at:%Y-%m-%d %H:%M:%S} UTC", missing=missing
    )
    path = file or f"{name}.tar.gz"
    files = [("README.txt", about), *sorted(collected.files.items())]
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(descriptor, "wb") as target:
            write(target, name, files, int(at.timestamp()))
    except FileExistsError:
        raise _file_exists_error(path) from None
    except OSError as error:
        raise CommandError(FAILED, f"cannot write {path}: {error.strerror}") from None
    _print_summary(settings, path, name, files, collected.missing)


def _file_exists_error(path: str) -> CommandError:
    return CommandError(CONFLICT, f"{path} already exists", hint="cube debug bundle OTHER-FILE")


def _print_summary(
    settings: Settings, path: str, name: str, files: list[tuple[str, str]], missing: list[str]
) -> None:
    if settings.output == "json":
        out(
            json.dumps(
                {"file": path, "files": [file_name for file_name, _ in files], "missing": missing}
            )
        )
        return
    sizes: dict[str, int] = {}
    for file_name, text in files:
        top = "/".join(file_name.split("/")[: 2 if file_name.startswith("nodes/") else 1])
        sizes[top] = sizes.get(top, 0) + len(text)
    for top, size in sizes.items():
        note(f"  {top:<24} {format_size(size)}")
    for text in missing[:MISSING_SHOWN_MAX]:
        note(f"  missing: {text}")
    out(path)
    note(f"wrote {plural(len(files), 'file')}, readable only by you")
    note("hidden: tokens, keys, and the values of variables, arguments and labels")
    note("not hidden: names, addresses, images, logs; review the files before you share them:")
    note(f"  tar -xzf {path} && less {name}/*.txt {name}/*/*")


debug.add_command(bundle)
