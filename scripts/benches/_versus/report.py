"""Format the figures as a Markdown table."""

import statistics
from typing import Any

from benches._versus.lab import (
    Figures,
)


def spread(values: list[float]) -> Figures:
    return {"median": statistics.median(values), "all": [round(value, 4) for value in values]}


def number_text(value: float) -> str:
    return (
        f"{value:,.0f}"
        if abs(value) >= 100
        else f"{value:.1f}"
        if abs(value) >= 10
        else f"{value:.2f}"
    )


def cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, dict):
        low, high = (number_text(pick(value["all"])) for pick in (min, max))
        return f"{number_text(value['median'])} ({low}-{high}; n={len(value['all'])})"
    return number_text(value)


def table(results: Figures) -> str:
    labels = dict.fromkeys(
        k for r in results.values() for k in r["figures"] if not k.startswith("_")
    )
    lines = [["", *results]]
    lines += [
        [label, *(cell(r["figures"].get(label)) for r in results.values())] for label in labels
    ]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines.insert(1, ["-" * width for width in widths])
    text = ["| " + " | ".join(map(str.ljust, line, widths, strict=True)) + " |" for line in lines]
    text += [
        "",
        "TLS on for both. Median (min-max; n). Memory is PSS, CPU is per cent of one core.",
    ]
    for name, result in results.items():
        rows = result["rows"].values()
        seconds = sum(row["took_s"] for row in rows)
        other = sum(row["other_work_percent_of_a_core"] * row["took_s"] for row in rows) / (
            seconds or 1
        )
        text.append(
            f"{result.get('version', name)}: {seconds:.0f} s, while other work used {other:.0f} % of a core"
        )
        failed = {"the run": result, **result["rows"]}
        text += [f"  {what}: {one['error']}" for what, one in failed.items() if "error" in one]
    return "\n".join(text)
