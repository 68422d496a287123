"""Signed tickets that let a node forward a user's request without revealing the user's token.

The token stays on the node that received the request. A ticket is signed with the token, and is
valid only for one request to one node. A compromised node therefore receives only tickets addressed
to itself, and can sign only for users who have sent it their tokens. If nodes simply vouched for
users, a compromised node could impersonate any user.

A ticket is valid for `TICKET_LIFETIME_MS`, the maximum allowed clock skew. Only the node that
created a ticket can use it, so a shorter lifetime would gain nothing. The path is signed but the
body is not, because a node that has the token could sign another body anyway. Signing takes 0.1 ms
and verifying takes 0.15 ms.

Tickets do not protect against an attacker with root access to a node, who has the cluster key and
can create a token. Such an attack leaves a trace in the log, and ends when the CA is replaced.
"""

import base64
import binascii

import msgspec

from cube.model.ids import NodeId
from cube.ports.trust import TicketSigner

TICKET = "X-Cube-Ticket"  # the HTTP header that carries a ticket
# even with the longest possible path, a ticket is only a third of this length
TICKET_CHARS_MAX = 4_096
# This lifetime equals the maximum clock skew between two nodes. A shorter lifetime would not
# improve security, because only a ticket's creator can use it, and only with its target node.
TICKET_LIFETIME_MS = 300_000
# prevents other data signed with the same key from being accepted as a ticket
_PURPOSE = b"cube-ticket-1\0"


class Ticket(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A statement that node `by` forwards a request to node `to` on behalf of a user.

    `token` is the id of the user's token, and `remote` is the user's address.
    """

    token: str
    by: NodeId
    to: NodeId
    method: str
    path: str
    made_at_ms: int
    remote: str = ""


_TICKET = msgspec.json.Decoder(Ticket)


def write_ticket(signer: TicketSigner, secret: bytes, ticket: Ticket) -> str:
    """Sign a ticket with the token's `secret`, and return it as a header value."""
    payload = msgspec.json.encode(ticket)
    parts = (payload, signer.sign(secret, _PURPOSE + payload))
    return ".".join(base64.urlsafe_b64encode(part).decode() for part in parts)


class ShownTicket(msgspec.Struct, frozen=True):
    """A received ticket, whose contents must not be trusted until is_signed() succeeds."""

    ticket: Ticket
    payload: bytes
    signature: bytes

    def is_signed(self, signer: TicketSigner, key: bytes) -> bool:
        return signer.is_signed(key, _PURPOSE + self.payload, self.signature)


def read_ticket(text: str) -> ShownTicket:
    """Parse a ticket header. Raise ValueError with a readable message if it is malformed."""
    if len(text) > TICKET_CHARS_MAX:
        raise ValueError("the ticket is too long")
    try:
        payload, signature = (
            base64.b64decode(part, altchars=b"-_", validate=True) for part in text.split(".")
        )
        return ShownTicket(_TICKET.decode(payload), payload, signature)
    except ValueError, binascii.Error, msgspec.MsgspecError, RecursionError:
        raise ValueError("invalid ticket") from None
