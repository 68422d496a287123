"""Check that a new floating address works, and go back to the previous one if it does not."""

from __future__ import annotations

import time

from cube.cli.exits import CONFLICT, CommandError
from cube.client.client import Client
from cube.model.finding_records import FindingCode

TAKE_TIMEOUT_S = 20.0  # enough for the old lease to end, and for the nodes to probe the LAN
LAST_CHANCE_S = 4.0  # once a problem is reported, which may leave one node that can hold it
POLL_S = 0.5


def held_address(client: Client) -> str:
    """Return the floating address if a node holds it, or else ""."""
    floating = client.status().floating_address
    return floating.address if floating is not None and floating.node else ""


def keep_or_restore(client: Client, address: str, previous: str) -> None:
    """Wait until a node holds `address`. If none can, restore `previous` and raise CommandError."""
    deadline_s, why = (
        time.monotonic() + TAKE_TIMEOUT_S,
        f"no node acquired the address within {TAKE_TIMEOUT_S:g}s",
    )
    while time.monotonic() < deadline_s:
        if held_address(client) == address:
            return
        for one in client.attention().items:
            if (one.code, one.subject) == (FindingCode.FLOATING_ADDRESS, address):
                deadline_s, why = min(deadline_s, time.monotonic() + LAST_CHANCE_S), one.detail
        time.sleep(POLL_S)
    _ = client.change_settings({"ingress_address": previous})
    raise CommandError(
        CONFLICT,
        f"cannot use the floating address {address}; reverted to {previous}",
        why=why,
        hint="choose an unused address on the hosts' LAN",
    )
