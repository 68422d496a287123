"""The `cube job init` command, which prints a minimal job file or a full template with every key."""

import click

from cube.cli.context import Settings, command
from cube.cli.exits import USAGE, CommandError
from cube.cli.output import out

EXAMPLE_BY_DRIVER = {"process": "hello", "docker": "nginx"}  # names of files in cube/examples/


@command("init")
@click.argument("name", default="hello")
@click.option(
    "--all", "has_all", is_flag=True, help="Include every key, with its default and a description."
)
@click.option(
    "--driver",
    type=click.Choice(list(EXAMPLE_BY_DRIVER)),
    help="Run containers or processes (default: process, or docker with --all).",
)
def job_init(settings: Settings, name: str, has_all: bool, driver: str | None) -> None:
    """Print a starter job file."""
    from cube.jobfile.keys import NAME, NAME_ACCEPTED

    if not NAME.fullmatch(name):
        raise CommandError(USAGE, f"{name!r} is not a valid job name", NAME_ACCEPTED)
    if has_all:
        from cube.jobfile.skeleton import skeleton
        from cube.model.job import DriverName

        text = skeleton(name, DriverName(driver or "docker"))
    else:
        from importlib.resources import files

        example = EXAMPLE_BY_DRIVER[driver or "process"]
        text = (files("cube") / "examples" / f"{example}.toml").read_text()
        text = text.replace(f'name = "{example}"', f'name = "{name}"', 1)
    out(text.rstrip("\n"))
    del settings
