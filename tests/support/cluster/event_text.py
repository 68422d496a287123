"""Helpers for unit/model/test_event_text.py, which other tests use too."""

from typing import Any

import msgspec

from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.encoding import codec
from cube.model.network.floating import LeaseAddress
from cube.statemachine.apply import apply
from tests.releases import recording


def recorded_events() -> list[dict[str, Any]]:
    """Return one event of each kind, obtained by replaying generated logs."""
    found: dict[tuple[str, ...], dict[str, Any]] = {}
    for history in recording.sample():
        state = ClusterState()
        for index, term, at_ms, data in history.entries:
            command = codec.decode_command(bytes.fromhex(data))
            step = apply(state, c.Entry(index, term, at_ms, command))
            state = step.state
            if isinstance(command.body, LeaseAddress) and not command.body.address:
                continue  # Only generated logs lease an address when none is configured.
            for event in step.events:
                fields = msgspec.to_builtins(event)
                kind = [str(fields.get(key, "")) for key in ("topic", "kind", "state", "status")]
                found.setdefault(tuple(kind), fields | {"actor": "token:3fa9 (operator, for CI)"})
    return list(found.values())
