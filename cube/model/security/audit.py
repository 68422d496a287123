"""What the cluster is told of a write through the API: who asked, from where, for what.

A write that is a command carries its note in it, so every node tells the same story of it, and nothing more
is written. Others (refusals, signals …) are told together, in commands that do nothing else.
"""

from __future__ import annotations

import msgspec

TEXT_CHARS_MAX = 200  # of each text: the log and each node's memory keep them


class AuditNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """`action` on `target`, in plain words, never with a value of env, a secret or a token. `node_id`: the
    node that was asked. `request_id`: of the API's answer and of log lines.

    `outcome`: done | refused | unknown; empty: that of the command which carries the note, and its actor.
    `more`: writes of the same actor that were only counted; without an `action` nothing but their number is
    told."""

    action: str = ""
    target: str = ""
    remote: str = ""
    node_id: str = ""
    request_id: str = ""
    actor: str = ""
    outcome: str = ""
    reason: str = ""
    more: int = 0
