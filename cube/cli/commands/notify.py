"""The `cube notify` commands, which manage where the cluster reports its problems."""

import sys

import click

from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command, group
from cube.cli.exits import FAILED, USAGE, CommandError
from cube.cli.output import age, listing, note, print_json_result, table
from cube.model.notifications import TARGET_NAME, TARGET_NAME_ACCEPTED, URL_CHARS_MAX
from cube.model.views.notifications import NotifyTargetView


@group("notify")
def notify() -> None:
    """Send notifications about problems to email, Slack, Telegram, ntfy, a webhook and more."""


def _check_name(name: str) -> None:
    # A URL that was given as the name must reach neither an error message nor the audit trail.
    if not TARGET_NAME.fullmatch(name):
        why = f"a target name must have {TARGET_NAME_ACCEPTED}"
        raise CommandError(USAGE, "invalid name", why, "cube notify add NAME URL")


@command("add")
@click.argument("name")
@click.argument("url", required=False, metavar="[URL]")
@click.option(
    "--heartbeat",
    is_flag=True,
    help="Send a heartbeat request to this HTTP URL every minute instead.",
)
def notify_add(settings: Settings, name: str, url: str | None, heartbeat: bool) -> None:
    """Add a target. Its URL is stored as a secret.

    URL is an Apprise URL; see https://appriseit.com/services/. Without it, the URL is read from the
    terminal or standard input, which keeps it out of the shell's history.
    """
    _check_name(name)
    if url is None and sys.stdin.isatty():
        url = click.prompt(f"URL of {name} (not shown)", hide_input=True, err=True)
    elif url is None or url == "-":
        url = sys.stdin.read(2 * URL_CHARS_MAX)
    assert url is not None
    url = url.strip().encode(errors="replace").decode()
    print_json_result(settings, settings.client.add_notify_target(name, url, heartbeat=heartbeat))
    note(f"added {'heartbeat' if heartbeat else 'notification target'} {name}")
    note(f"next: cube notify test {name}")


@command("ls")
def notify_ls(settings: Settings) -> None:
    """List targets and their last failures, without their URLs."""
    client = settings.client
    targets = listing(settings, client, "/v1/notifications", client.notify_targets, "name")
    if targets is not None:
        table(["NAME", "SERVICE", "STATUS", "LAST FAILURE"], [_row(one) for one in targets])


def _row(target: NotifyTargetView) -> list[str]:
    if target.failing:
        status = ["failing"]
    elif target.sent_at is None:
        status = ["nothing sent yet"]
    else:
        status = ["ok" if target.heartbeat else f"sent {age(target.sent_at)} ago"]
    status += [f"{target.waiting} waiting"] if target.waiting else []
    status += [f"{target.dropped} dropped"] if target.dropped else []
    failure = f"{age(target.failed_at)} ago: {target.failure}" if target.failure else "–"
    return [
        target.name,
        "heartbeat" if target.heartbeat else target.service,
        ", ".join(status),
        failure,
    ]


@command("test")
@click.argument("name")
def notify_test(settings: Settings, name: str) -> None:
    """Send a test message, and report whether it was accepted."""
    _check_name(name)
    result = settings.client.test_notify_target(name)
    if result.failure is not None:
        hint = f"to change the URL: cube notify rm {name}, then cube notify add {name} URL"
        raise CommandError(FAILED, f"{result.node} could not notify {name}", result.failure, hint)
    print_json_result(settings, result)
    note(f"{name} accepted a test message from {result.node}")


@command("rm")
@click.argument("name")
@yes_option
def notify_rm(settings: Settings, name: str, yes: bool) -> None:
    """Remove a target and its URL."""
    _check_name(name)
    confirm(f"permanently remove notification target {name}{settings.at_cluster}", yes=yes)
    print_json_result(settings, settings.client.remove_notify_target(name))
    note(f"removed notification target {name}")


for item in (notify_add, notify_ls, notify_test, notify_rm):
    notify.add_command(item)
