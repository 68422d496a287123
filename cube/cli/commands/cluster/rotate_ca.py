"""`cube cluster rotate-ca`, which `cube node rm --compromised` runs too."""

from __future__ import annotations

import time
from collections.abc import Sequence

import click

from cube.cli.commands.cluster.token_revocation import (
    list_recent_nodes,
    revoke_others,
    revoke_tokens,
)
from cube.cli.commands.theft_advice import CERTIFICATES_REPLACED, next_steps
from cube.cli.confirm import confirm, yes_option
from cube.cli.context import Settings, command
from cube.cli.exits import INTERRUPTED, TIMED_OUT, CommandError, clean
from cube.cli.output import answer, note
from cube.client.client import Client
from cube.client.errors import ApiProblem, NoAgent
from cube.model.levels import OWNERSHIP
from cube.model.units import plural
from cube.model.views.cluster import CaView

POLL_S = 0.5
SILENCE_S = 60.0  # without an answer: an election and a restart are shorter
PATIENCE_S = 5.0  # a node that is up has done its part by then
AGAIN = "cube cluster rotate-ca"

_DONE = {
    "spread": "every node has the new keys, and trusts both CAs",
    "reseal": "all secrets are encrypted with the new key; no job has a new version by it",
    "certify": "every node shows a certificate of the new CA",
}
_PHASES = tuple(_DONE)


@command("rotate-ca")
@click.option("--reason", default="", help="Reason, shown to others.")
@click.option(
    "--revoke-tokens",
    "revoke",
    is_flag=True,
    help="After a theft: also replace all API tokens and the certificates that Cube ordered.",
)
@yes_option
@click.option("--detach", is_flag=True, help="Return immediately.")
def rotate_ca(settings: Settings, reason: str, revoke: bool, yes: bool, detach: bool) -> None:
    """Replace the cluster's CA, and the key that encrypts its secrets. Nodes that were removed cannot come
    back with what is on their disks. Tasks and agents keep running. Shows the progress; if a rotation is
    already under way, shows that one."""
    if revoke:
        action = f"replace the CA and remove all API tokens{settings.at_cluster}"
        confirm(action, [CERTIFICATES_REPLACED], yes=yes)
        rotate_after_theft(settings, reason, keep_tokens=False, detach=detach)
        return
    if not yes and not settings.client.ca().phase:
        names = ", ".join(node.name for node in settings.client.nodes())
        confirm(f"replace the CA{settings.at_cluster}, and give the new keys to {names}", yes=yes)
    rotate(settings, reason, detach=detach)


def rotate(
    settings: Settings,
    reason: str,
    *,
    detach: bool,
    keep: Sequence[str] | None = None,
    compromised: bool = False,
) -> bool:
    """The CA is being replaced, or has been unless `detach`. Return False if somebody else had begun.

    With `keep`, all other tokens are removed as soon as the old CA is refused, and again at the end.
    With `compromised`, the certificates that Cube ordered are replaced afterwards.
    """
    shown = settings.client.rotate_ca(reason, compromised=compromised)
    settings.follow_ca()  # soon no node shows a certificate of the old one
    if keep is not None:  # until now, a thief could pass as a node and create tokens
        revoke_others(settings.client, keep)
        list_recent_nodes(settings.client)
    answer(settings, shown)
    if shown.begun:
        note("replacing the cluster's CA; all tasks run on")
        note(f"the new keys go to {', '.join(map(clean, shown.nodes))}")
        note("join tokens made before are invalid now")
    else:
        by = f" by {clean(shown.actor)}" if shown.actor else ""
        why = f" ({clean(shown.reason)})" if shown.reason else ""
        note(f"the cluster's CA is already being replaced, begun at {shown.begun_at}{by}{why}")
        note("a node removed since then may have the new keys: run the command again afterwards")
    if detach:
        note(f"next: {AGAIN} shows the progress")
        return shown.begun
    try:
        RotationWatch(settings, shown).until_done()
    except KeyboardInterrupt:
        note(f"\nthe rotation continues. next: {AGAIN} shows the progress")
        raise click.exceptions.Exit(INTERRUPTED) from None
    note("replaced the CA; the old one, and the old cluster key, are no longer valid")
    note(
        "if you keep a copy of keys.json for backups, copy it again; older backups need the old copy"
    )
    note("users elsewhere need a new copy of ca.crt, from the data directory of any node")
    if keep is not None:
        revoke_others(settings.client, keep)
    else:
        note("next: cube token ls   (API tokens stay valid: remove those that may have leaked)")
    return shown.begun


def rotate_after_theft(
    settings: Settings, reason: str, *, keep_tokens: bool, detach: bool, node_id: str = ""
) -> None:
    """Revoke tokens, and rotate to keys that the removed node `node_id` has never had."""
    keep = None
    if settings.credentials.token:  # a cluster with --insecure has none
        note(f"if this command is interrupted: {AGAIN} --revoke-tokens")
        keep = revoke_tokens(settings, keep_tokens=keep_tokens, stolen_node_id=node_id)
    replaces = settings.client.settings().feature_level >= OWNERSHIP
    # Before the rotation, which may wait for a long time or be interrupted.
    for line in next_steps(settings.client.stored("secret"), replaces_certificates=replaces):
        note(line)
    if rotate(settings, reason, detach=detach, keep=keep, compromised=replaces):
        return
    if detach:
        note(f"the thief may have those new keys: run {AGAIN} --revoke-tokens after this rotation")
        return
    note("the thief may have had those new keys, so they are replaced as well")
    rotate(settings, reason, detach=False, keep=keep, compromised=replaces)


class RotationWatch:
    """One rotation, told a line per change."""

    def __init__(self, settings: Settings, shown: CaView) -> None:
        self._settings = settings
        self._client: Client = settings.client
        self._id = shown.id
        self._shown = shown
        self._phase = shown.phase
        self._waiting = ""

    def until_done(self) -> None:
        """Raises CommandError when it takes longer than the timeout."""
        began = since = heard = time.monotonic()
        while self._shown.phase:
            now = time.monotonic()
            if self._shown.phase != self._phase:
                self._tell_phases(self._shown.phase)
                since = now
            if now - since > PATIENCE_S:
                self._tell_waiting()
            timeout_s = self._settings.timeout_s
            if timeout_s is not None and now - began > timeout_s:
                raise CommandError(
                    TIMED_OUT, "the cluster's CA is still being replaced", self._waiting, AGAIN
                )
            time.sleep(POLL_S)
            try:
                self._shown = self._client.ca()
                heard = time.monotonic()
            except (NoAgent, ApiProblem):
                if time.monotonic() - heard > SILENCE_S:
                    raise
            if self._shown.phase and self._shown.id != self._id:
                note("the new keys were lost with the node that had them; continuing with others")
                self._id = self._shown.id
        self._tell_phases("")

    def _tell_phases(self, until: str) -> None:
        first = _PHASES.index(self._phase)
        last = _PHASES.index(until) if until else len(_PHASES)
        for phase in _PHASES[first:last]:
            note(_DONE[phase])
        self._phase = until
        self._waiting = ""

    def _tell_waiting(self) -> None:
        shown = self._shown
        names = ", ".join(f"{clean(node.name)} ({node.status})" for node in shown.waiting)
        told = f"waiting for {names}" if names else ""
        if not names and shown.secrets:
            told = f"{plural(shown.secrets, 'value')} of secrets still to be encrypted with the new key"
        if not told or told == self._waiting:
            return
        self._waiting = told
        note(told)
        down = next((node.name for node in shown.waiting if node.status == "down"), None)
        if down is not None:
            note(f"start {clean(down)} again, or remove it: cube node rm {clean(down)}")
