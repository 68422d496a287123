"""Generate the tables in docs/reference/compose.md."""

from cube.compose.keys import SECTIONS, Support


def reference() -> str:
    parts = []
    for name, keys in SECTIONS.items():
        parts += [
            f"## {name}",
            "",
            "| key | support | equivalent in Cube, or why it is unsupported |",
            "|---|---|---|",
        ]
        for key, entry in keys.items():
            description = entry.words + (f" ({entry.hint})" if entry.hint else "")
            if entry.neutral:
                accepted = ", ".join(f"`{value}`" for value in entry.neutral)
                description += f". Accepted: {accepted}"
            support = "" if entry.support is Support.HONOURED else entry.support.value
            parts.append(f"| `{key}` | {support} | {description} |".replace(" |  | ", " | | "))
        parts.append("")
    return "\n".join(parts)
