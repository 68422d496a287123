"""The `cube cluster rotate-ca` command. `cube node rm --compromised` follows the same rotation."""

import time

import click
import msgspec

from cube.cli.commands import theft_advice
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import INTERRUPTED, TIMED_OUT, CommandError, clean
from cube.cli.output import note, print_json_result
from cube.client.client import Client
from cube.client.errors import ApiProblem, NoAgent
from cube.model.units import plural
from cube.model.views.cluster import CaView
from cube.model.views.theft import TheftView

POLL_S = 0.5
# give up after this long without a response; elections and restarts take less time
UNRESPONSIVE_TIMEOUT_S = 60.0
REPORT_WAITING_AFTER_S = 5.0  # a healthy node finishes each stage of the rotation within this time
ROTATE_COMMAND = "cube cluster rotate-ca"
REPLACED_AGAIN = "the attacker may have obtained those new keys, so they are being replaced as well"

_DONE = {
    "spread": "every node has the new keys and trusts both CAs",
    "reseal": "all secrets are encrypted with the new key; no job was redeployed",
    "certify": "every node presents a certificate from the new CA",
}
_PHASES = tuple(_DONE)


@command("rotate-ca")
@click.option("--reason", default="", help="Reason for the rotation, shown to other users.")
@click.option(
    "--revoke-tokens",
    "revoke",
    is_flag=True,
    help="After a theft: also replace all API tokens and the certificates that Cube obtained.",
)
@yes_option
@click.option("--detach", is_flag=True, help="Return immediately.")
def rotate_ca(settings: Settings, reason: str, revoke: bool, yes: bool, detach: bool) -> None:
    """Replace the cluster's CA and the key that encrypts its secrets.

    Afterwards, removed nodes cannot rejoin with the keys on their disks. Tasks and agents keep
    running. The command shows the rotation's progress. If a rotation is already under way, it
    follows that one instead of starting another.
    """
    if revoke:
        action = f"replace the CA and remove all API tokens{settings.at_cluster}"
        confirm(action, [theft_advice.CERTIFICATES_REPLACED], yes=yes)
        with theft_advice.explaining_failure():
            status = settings.client.rotate_ca(reason, revoke_tokens=True)
        assert status.theft is not None
        shown = theft_advice.hand_over_token(settings, status.theft)
        print_json_result(settings, msgspec.structs.replace(status, theft=shown))
        follow_theft(settings, status.theft, status, keep_tokens=False, detach=detach)
        return
    if not yes and not settings.client.ca().phase:
        names = ", ".join(node.name for node in settings.client.nodes())
        confirm(f"replace the CA{settings.at_cluster} and send the new keys to {names}", yes=yes)
    status = settings.client.rotate_ca(reason)
    print_json_result(settings, status)
    settings.follow_ca(status.certificates)
    _follow(settings, status, detach=detach)
    if not detach:
        note("next: cube token ls   (API tokens stay valid: remove those that may have leaked)")


def follow_theft(
    settings: Settings, theft: TheftView, status: CaView | None, *, keep_tokens: bool, detach: bool
) -> None:
    """Show what to do after a theft, and follow the rotation with the user's new token."""
    for line in theft_advice.advice(theft):
        note(line)
    if status is None:  # the cluster runs with --insecure
        return
    if keep_tokens:
        note("removed the tokens that Cube wrote to operator-token files; others stay valid")
        note("check cube token ls: the node may have created new tokens")
    else:
        note("removed all other API tokens; create new ones with cube token create")
    settings.follow_ca(status.certificates)
    if theft.token is not None:
        settings.use_token(theft.token.token)
    _follow(settings, status, detach=detach)


def _follow(settings: Settings, status: CaView, *, detach: bool) -> None:
    """Describe a CA rotation and, unless `detach` is set, wait for the leader to finish it."""
    if status.begun:
        note("replacing the cluster's CA; all tasks keep running")
        note(f"sending the new keys to {', '.join(map(clean, status.nodes))}")
        note("existing join tokens are no longer valid")
    elif status.phase:
        by = f" by {clean(status.actor)}" if status.actor else ""
        why = f" ({clean(status.reason)})" if status.reason else ""
        note(f"the cluster's CA is already being replaced; started at {status.begun_at}{by}{why}")
        if status.repeats:
            note(
                "an attacker may have the new keys too, so another rotation will follow automatically"
            )
        else:
            note(
                "a node removed since then may have the new keys: run this command again afterwards"
            )
    if detach:
        note(f"next: {ROTATE_COMMAND}    to follow the progress")
        return
    try:
        RotationWatch(settings, status).until_done()
    except KeyboardInterrupt:
        note(f"\nthe rotation continues. next: {ROTATE_COMMAND}")
        raise click.exceptions.Exit(INTERRUPTED) from None
    note("replaced the CA; the old CA and the old cluster key are no longer valid")
    note(
        "if you keep a copy of keys.json for backups, copy it again; older backups need the old copy"
    )
    note("users on other machines need the new ca.crt from any node's data directory")


class RotationWatch:
    """A progress reporter for one CA rotation, which prints a line for each change."""

    def __init__(self, settings: Settings, shown: CaView) -> None:
        self._settings = settings
        self._client: Client = settings.client
        self._id = shown.id
        self._status = shown
        self._phase = shown.phase
        self._waiting = ""

    def until_done(self) -> None:
        """Report progress until the rotation, and any that must follow it, has finished.

        Raise CommandError on timeout.
        """
        started = since = last_response = time.monotonic()
        while self._status.phase or self._status.repeats:
            now = time.monotonic()
            if self._status.phase != self._phase:
                self._report_phases(self._status.phase)
                since = now
            if now - since > REPORT_WAITING_AFTER_S:
                self._report_waiting()
            timeout_s = self._settings.timeout_s
            if timeout_s is not None and now - started > timeout_s:
                raise CommandError(
                    TIMED_OUT,
                    "the cluster's CA is still being replaced",
                    self._waiting,
                    ROTATE_COMMAND,
                )
            time.sleep(POLL_S)
            repeats = self._status.repeats
            try:
                self._status = self._client.ca()
                last_response = time.monotonic()
            except NoAgent, ApiProblem:
                if time.monotonic() - last_response > UNRESPONSIVE_TIMEOUT_S:
                    raise
            if self._status.phase and self._status.id != self._id:
                lost = "the new keys were lost with the node that had them; continuing with a fresh set"
                note(REPLACED_AGAIN if repeats else lost)
                self._id = self._status.id
                self._phase = _PHASES[0]
                self._settings.follow_ca()
        self._report_phases("")

    def _report_phases(self, until: str) -> None:
        first = _PHASES.index(self._phase) if self._phase else len(_PHASES)
        last = _PHASES.index(until) if until else len(_PHASES)
        for phase in _PHASES[first:last]:
            note(_DONE[phase])
        self._phase = until
        self._waiting = ""

    def _report_waiting(self) -> None:
        status = self._status
        names = ", ".join(f"{clean(node.name)} ({node.status})" for node in status.waiting)
        message = f"waiting for {names}" if names else ""
        if not names and status.secrets:
            message = (
                f"{plural(status.secrets, 'secret value')} still to be encrypted with the new key"
            )
        if not message or message == self._waiting:
            return
        self._waiting = message
        note(message)
        down = next((node.name for node in status.waiting if node.status == "down"), None)
        if down is not None:
            note(f"start {clean(down)} again, or remove it: cube node rm {clean(down)}")
