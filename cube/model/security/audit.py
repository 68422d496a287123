"""Audit notes, which record the caller, source address and action of each API write.

A write that becomes a command carries its note inside that command, so all nodes record the same
details without an extra log entry. Other writes, such as rejected requests and signals, are batched
into dedicated commands.
"""

import msgspec

# Maximum length of each field. The limit is needed because audit notes are kept in the log and in
# every node's memory.
TEXT_CHARS_MAX = 200


class AuditNote(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A readable record of an `action` on a `target`.

    A note never contains environment values, secrets or tokens. `node_id` is the node that received
    the request. `request_id` also appears in the API response and in log lines. `outcome` is done,
    refused or unknown. If `outcome` is empty, the outcome and actor are those of the command that
    carries the note. `more` counts further writes by the same actor that were not recorded
    individually. A note without an `action` reports only that count.
    """

    action: str = ""
    target: str = ""
    remote: str = ""
    node_id: str = ""
    request_id: str = ""
    actor: str = ""
    outcome: str = ""
    reason: str = ""
    more: int = 0
