"""Compare the samples of two systems that took turns, and format the result as Markdown."""

import statistics
from collections.abc import Mapping, Sequence

CONTROL = "control: inside the container"
CONTROL_TOLERANCE = 0.05
WORSE_TOLERANCE = 0.1  # a ratio that is worse by more than this is printed in bold

Samples = Mapping[str, Sequence[float]]  # by label, in the order in which they were taken


def ratios(label: str, *systems: Samples) -> list[float]:
    """Divide each sample of the first system by the corresponding sample of the second.

    The machine's speed drifts, so only neighbouring samples can be compared. Return no ratios
    unless there are two systems, or if the second has a sample of 0.
    """
    if len(systems) != 2:
        return []
    own, rival = (samples.get(label, ()) for samples in systems)
    return [a / b for a, b in zip(own, rival, strict=False)] if all(rival) else []


def control_warning(*systems: Samples) -> str:
    """Return a warning if identical work ran at different speeds on the systems, or else ""."""
    found = ratios(f"{CONTROL} (requests/s)", *systems)
    if not found:
        return "This run has no control row, so its precision is unknown."
    error = abs(statistics.median(found) - 1)
    if error <= CONTROL_TOLERANCE:
        return ""
    return f"Do not trust this run: its control row is off by {error:.1%}. Is the machine busy?"


def format_table(systems: Mapping[str, Samples]) -> str:
    """Return each system's medians, and the median and range of the ratios between them."""
    head = ["", *systems, "ratio (range)", "n"]
    lines = [head, ["---"] * len(head)]
    for label in dict.fromkeys(label for samples in systems.values() for label in samples):
        columns = [samples.get(label, ()) for samples in systems.values()]
        ratio = _format_ratios(label, ratios(label, *systems.values()))
        count = min(len(values) for values in columns if values)
        lines.append([label, *map(_format_median, columns), ratio, str(count)])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _format_median(values: Sequence[float]) -> str:
    if not values:
        return "–"
    median = statistics.median(values)
    return f"{median:,.0f}" if median >= 100 else f"{median:.3g}"


def _format_ratios(label: str, found: Sequence[float]) -> str:
    if not found:
        return "–"
    median = statistics.median(found)
    is_rate = label.endswith("/s)")
    loss = 1 - median if is_rate else median - 1
    text = f"**{median:.2f}**" if loss > WORSE_TOLERANCE else f"{median:.2f}"
    return f"{text} ({min(found):.2f}–{max(found):.2f})" if len(found) > 1 else text
