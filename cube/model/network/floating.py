"""The records of the floating address. cube.sites.core.floating explains how nodes use them."""

import enum

import msgspec

from cube.model.ids import NodeId


class AddressLease(msgspec.Struct, frozen=True):
    """The last accepted LeaseAddress. `serial` counts them, and a term of 0 means released."""

    address: str = ""
    node_id: NodeId = NodeId("")
    term_ms: int = 0
    serial: int = 0

    @property
    def holder(self) -> NodeId | None:
        return self.node_id if self.term_ms else None


NO_LEASE = AddressLease()


class LeaseAddress(msgspec.Struct, frozen=True, tag="lease_address"):
    """A node's command to take or renew the floating address, or to release it with a term of 0.

    It is accepted only if the lease still has this `serial`.
    """

    address: str
    node_id: NodeId
    term_ms: int
    serial: int


class Hindrance(enum.StrEnum):
    """The reason why a host cannot hold the floating address."""

    OTHER_LAN = "other_lan"
    OWN = "own"  # someone has configured the address on this host
    NOT_ROOT = "not_root"
    IN_USE = "in_use"  # the detail is the MAC address of the machine that answers for it
    FAILED = "failed"  # the detail quotes the error


class AddressReport(msgspec.Struct, frozen=True):
    """A node's report on its ability to hold `address`."""

    address: str
    hindrance: Hindrance | None = None
    detail: str = ""
