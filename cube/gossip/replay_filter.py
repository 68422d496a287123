"""Reject replayed packets, using a sliding window per sender and a bound that survives restarts.

Each sender numbers its packets and increments its epoch on every start. A number is accepted once
per epoch, and packets from older epochs are rejected.

The I/O loop persists `bounds()`. After a restart, all packets with numbers up to the saved bound
are rejected, even if they are new. The bound is set RESERVE numbers above the highest accepted
number, so it rarely needs saving. When a sender sees that a peer has restarted, it skips RESERVE
numbers (see PacketCounter) so that the peer accepts its next packet.

A skip makes every other member save its bounds, so the first packet of an unknown peer causes none.
If that peer has restarted and does reject packets, it says so with a greeting.
"""

from collections import OrderedDict
from collections.abc import Mapping

from cube.model.errors import BadPacket

WINDOW = 1_024  # how many positions out of order a sender's packets may arrive
# at three packets per second, the replay bound needs saving only every twenty minutes
RESERVE = 4_096
# same as cube.gossip.packets.MEMBERS_MAX; the least recently seen sender is evicted
SENDERS_MAX = 4_096
NUMBER_MAX = (1 << 64) - 1
_WINDOW_MASK = (1 << WINDOW) - 1

Bound = tuple[int, int]  # (epoch, highest packet number that may have been accepted in that epoch)


class StalePacket(BadPacket):
    """An error raised for an authentic packet that may be a replay.

    The sender's packets will be accepted again once the sender has received a packet from this
    node.
    """


class _Window:
    """One sender's sliding window. Bit i of `seen` is set if packet `top - i` was accepted."""

    __slots__ = ("bound", "epoch", "is_restart_known", "is_used", "seen", "top")

    def __init__(self, epoch: int, top: int, seen: int, bound: int) -> None:
        self.epoch = epoch
        self.top = top
        self.seen = seen
        self.bound = bound
        self.is_restart_known = False
        self.is_used = bound < 0  # True once a packet has been accepted in this run

    def take(self, number: int) -> None:
        """Accept a packet number. Raise StalePacket if it may have been accepted before."""
        ahead = number - self.top
        if ahead > 0:
            self.seen = ((self.seen << ahead) & _WINDOW_MASK) | 1 if ahead < WINDOW else 1
            self.top = number
            return
        bit = 1 << -ahead if -ahead < WINDOW else 0
        if not bit or self.seen & bit:
            raise StalePacket("duplicate or outdated packet")
        self.seen |= bit


class ReplayFilter:
    """A filter for replayed packets, with at most SENDERS_MAX windows of about 300 bytes each."""

    def __init__(self, bounds: Mapping[str, Bound]) -> None:
        """Initialise the filter with the bounds that the previous run saved."""
        self._windows: OrderedDict[str, _Window] = OrderedDict(
            (sender, _Window(epoch, number, _WINDOW_MASK, number))
            for sender, (epoch, number) in list(bounds.items())[:SENDERS_MAX]
        )
        self._bounds = {sender: bounds[sender] for sender in self._windows}

    def take(self, sender: str, epoch: int, number: int) -> bool:
        """Accept a packet, and return True if it shows that a known sender has restarted.

        Raise StalePacket if the packet may be a replay. The caller must check `must_save`
        afterwards.
        """
        window = self._windows.get(sender)
        if window is None or epoch > window.epoch:
            if window is None and len(self._windows) >= SENDERS_MAX:
                self._bounds.pop(self._windows.popitem(last=False)[0], None)
            # A bound of -1 means that no bound has been saved yet.
            self._windows[sender] = _Window(epoch, number, 1, -1)
            self._windows.move_to_end(sender)
            return window is not None and self.note_restart(sender)
        if epoch < window.epoch:
            raise StalePacket("packet predates its sender's last restart")
        window.take(number)
        window.is_used = True
        self._windows.move_to_end(sender)
        return False

    def note_restart(self, sender: str) -> bool:
        """Record that the sender's epoch began with a restart. Return True if this is news."""
        window = self._windows.get(sender)
        if window is None or window.is_restart_known:
            return False
        window.is_restart_known = True
        return True

    def must_save(self, sender: str) -> bool:
        """Return True if the highest packet number accepted from the sender exceeds the saved bound."""
        window = self._windows[sender]
        return window.top > window.bound

    def bounds(self, sender: str) -> dict[str, Bound]:
        """Advance the sender's replay bound, and return the bounds of all senders.

        The bound is set to the highest packet number accepted from the sender plus RESERVE. Unless
        this is the sender's first bound, all others are advanced too, because they would soon need
        another save. The caller must save the result before handling the packet, and not modify it.
        """
        for name in [sender] if self._windows[sender].bound < 0 else self._windows:
            window = self._windows[name]
            # A restored bound must not grow with each restart, because its sender skips only once.
            if window.is_used:
                window.bound = min(window.top + RESERVE, NUMBER_MAX)
                self._bounds[name] = (window.epoch, window.bound)
        return self._bounds

    def __len__(self) -> int:
        return len(self._windows)


class PacketCounter:
    """The counter that numbers this node's outgoing packets in the current epoch."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self._next = 0

    def next(self) -> int:
        self._next += 1
        return self._next

    def skip_ahead(self) -> None:
        """Skip the packet numbers that a restarted peer may reject as replays.

        Such a peer rejects every number up to the bound that it saved before restarting.
        """
        self._next += RESERVE
