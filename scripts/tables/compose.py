"""The tables of docs/compose.md."""

from __future__ import annotations

from cube.compose.keys import SECTIONS, Support


def reference() -> str:
    parts = []
    for name, keys in SECTIONS.items():
        parts += [f"## {name}", "", "| key | | becomes, or why not |", "|---|---|---|"]
        for key, one in keys.items():
            words = one.words + (f" ({one.hint})" if one.hint else "")
            if one.neutral:
                accepted = ", ".join(f"`{value}`" for value in one.neutral)
                words += f". Accepted: {accepted}"
            support = "" if one.support is Support.HONOURED else one.support.value
            parts.append(f"| `{key}` | {support} | {words} |".replace(" |  | ", " | | "))
        parts.append("")
    return "\n".join(parts)
