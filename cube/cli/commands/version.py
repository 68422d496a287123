"""The `cube version` command. To start quickly, this module does not import the API client."""

import json

import click

from cube.cli.context import Settings, command


@command("version")
def version(settings: Settings) -> None:
    """Print Cube's version and the platform that it was built for."""
    from cube import BUILD, __version__

    is_json = settings.output == "json"
    fields = {"version": __version__, "build": BUILD}
    click.echo(json.dumps(fields) if is_json else f"cube {__version__} ({BUILD})")
