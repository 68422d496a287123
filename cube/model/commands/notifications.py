"""The commands that change notification targets and record what they were sent."""

import msgspec

from cube.model.commands.storage import OwnSecret
from cube.model.finding_records import FindingRecord
from cube.model.notifications import SendFailure


class AddNotifyTarget(msgspec.Struct, frozen=True, tag="notify_add"):
    """A command to add a target together with its encrypted URL."""

    name: str
    url: OwnSecret
    service: str
    is_heartbeat: bool = False


class RemoveNotifyTarget(msgspec.Struct, frozen=True, tag="notify_remove"):
    name: str


class RecordFindings(msgspec.Struct, frozen=True, tag="notify_findings"):
    """The leader's decision that problems have begun, and that those with the `closed` keys are over."""

    opened: tuple[FindingRecord, ...] = ()
    closed: tuple[str, ...] = ()


class RecordDelivery(msgspec.Struct, frozen=True, tag="notify_delivery"):
    """The result of sending a target its notices up to number `through`."""

    name: str
    through: int = 0
    failure: SendFailure | None = None


NotifyCommand = AddNotifyTarget | RemoveNotifyTarget | RecordFindings | RecordDelivery
