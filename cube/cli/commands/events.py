"""The `cube events` command, which shows and follows cluster events."""

import datetime
import json

import click

from cube.cli.context import Count, Settings, command
from cube.cli.exits import clean
from cube.cli.output import Style, actor_name, note, out, out_with_comment
from cube.client.clustertime import now
from cube.model.diagnostics.event_text import describe_event

TAIL = 100  # same default as `cube logs`
TOPIC_CHARS = len("deployment")
# The default topics. `audit` is omitted because each audit event either duplicates another event or
# records a rejected request.
DEFAULT_TOPICS = ("cluster", "node", "job", "deployment", "task", "exec", "secret", "config")


@command("events")
@click.option("-f", "--follow", is_flag=True, help="Follow new events until Ctrl-C.")
@click.option(
    "--topic",
    metavar="TOPIC",
    multiple=True,
    help="Show only this topic: cluster, node, job, deployment, task, exec, secret, config or "
    "audit (default: all but audit). audit shows who changed what, and which requests were denied.",
)
@click.option("-n", "--tail", type=Count(0), help="Number of past events (default: 100).")
@click.option(
    "--since",
    metavar="TIME|ID",
    default="",
    help="Only events newer than this, e.g. 10m, or after this id (INDEX.N, as in -o json).",
)
def events(
    settings: Settings, follow: bool, topic: tuple[str, ...], tail: int | None, since: str
) -> None:
    """Show recent events; with -f, follow new ones."""
    style = Style(settings)
    if tail is None and not since:
        tail = TAIL
    is_silent = True
    for event in settings.client.events(topic or DEFAULT_TOPICS, since, tail=tail, follow=follow):
        is_silent = False
        if settings.output == "json":
            out(json.dumps({"id": event.id, "event": event.name, "data": event.data}))
            continue
        if event.name == "reset":
            note("some events are missing" + ("; continuing with new events" if follow else ""))
            continue
        data = event.data
        text, detail = describe_event(data)
        actor = str(data.get("actor") or "")
        # Show the actor if it is a user or a user's program rather than Cube itself.
        if actor.startswith("token:") and actor not in text + detail:
            actor = actor_name(str(data.get("by") or ""), actor)
            detail = f"{detail}, by {actor}" if detail else f"by {actor}"
        words = " ".join(map(style.state, clean(text).split()))
        line = f"{_clock_time(data.get('at'))}  {event.name:<{TOPIC_CHARS}}  {words}"
        out_with_comment(line, clean(detail))
    if is_silent:
        note("no matching events; use -f to wait for new ones")


def _clock_time(at: object) -> str:
    """Format the leader's timestamp in the local time zone."""
    if not isinstance(at, str):
        return "--:--:--"
    moment = datetime.datetime.fromisoformat(at).astimezone()
    is_today = moment.date() == now().astimezone().date()
    return f"{moment:%H:%M:%S}" if is_today else f"{moment:%Y-%m-%d %H:%M:%S}"
