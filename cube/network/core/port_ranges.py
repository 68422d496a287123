"""Split and merge ranges of ports."""

from collections.abc import Callable, Iterable, Iterator

from cube.network.core.values import Endpoint, PortRange

# The source ports that NAT may choose on a shared address. This is Linux's default ephemeral range,
# which servers avoid.
EPHEMERAL = range(32768, 61000)
UNPRIVILEGED = range(1024, 65536)
OUTBOUND_MIN = 4_096  # with fewer source ports, NAT soon runs out of them


def merged(spans: Iterable[range]) -> list[range]:
    """Return the fewest sorted ranges that cover the same numbers as `spans`."""
    result: list[range] = []
    for span in sorted(spans, key=lambda span: span.start):
        if result and span.start <= result[-1].stop:
            result[-1] = range(result[-1].start, max(result[-1].stop, span.stop))
        else:
            result.append(span)
    return result


def split(entry: PortRange, keeps: Callable[[int], bool]) -> Iterator[PortRange]:
    """Yield the parts of the range that remain after leaving out the ports that `keeps` rejects."""
    start = entry.port
    for stop in [*(port for port in entry.numbers if not keeps(port)), entry.numbers.stop]:
        if start < stop:
            to = entry.endpoint
            moved = to and Endpoint(to.address, to.port + start - entry.port)
            yield PortRange(entry.protocol, start, stop - start, moved)
        start = stop + 1


def outbound_ports(ranges: Iterable[PortRange]) -> range:
    """Return the source ports for NAT: a stretch of ports that no forwarded range overlaps."""
    taken = merged(entry.numbers for entry in ranges)
    for allowed in (EPHEMERAL, UNPRIVILEGED):
        starts = [allowed.start, *(max(span.stop, allowed.start) for span in taken)]
        stops = [*(min(span.start, allowed.stop) for span in taken), allowed.stop]
        widest = max(map(range, starts, stops, strict=True), key=len)
        if len(widest) >= OUTBOUND_MIN:
            return widest
    return EPHEMERAL
