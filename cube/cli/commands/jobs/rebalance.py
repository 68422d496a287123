"""The `cube rebalance` command, which moves tasks to more suitable nodes."""

import click

from cube.cli.context import Settings, command
from cube.cli.output import note, print_json_result, raw, table
from cube.model.units import plural


@command("rebalance")
@click.option("--plan", "--dry-run", is_flag=True, help="Only show which tasks would move.")
def rebalance(settings: Settings, plan: bool) -> None:
    """Move tasks to better nodes, a few at a time. Each new task starts before its old one stops."""
    client = settings.client
    if plan and settings.output == "json":
        raw(client.read_raw("/v1/rebalance"))
        return
    if plan:
        found = client.rebalance_plan()
        if not found.moves:
            note("no tasks need to be moved")
            return
        rows = [
            [m.task, m.from_node, m.to_node, str(m.crowding or "–"), f"{m.use:.3f}"]
            for m in found.moves
        ]
        table(["TASK", "FROM", "TO", "CROWDING", "USE"], rows)
        more = " or more" if found.cut else ""
        status = "started" if found.running else "next: cube rebalance"
        note(f"{plural(len(found.moves), 'move')}{more}; {status}")
        return
    started = client.start_rebalance()
    print_json_result(settings, started)
    note("rebalancing" if started.changed else "a rebalance is already running")
    note("next: cube rebalance --plan   cube ps")
