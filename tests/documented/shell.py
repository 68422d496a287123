"""Run a page's commands in order, as a reader would, and compare their output with the page."""

import contextlib
import re
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from tests.documented.commands import PROMPT
from tests.documented.pages import SHELL, Page

PREAMBLE = Path(__file__).with_name("preamble.sh")
PAGE_TIMEOUT_S = 720.0  # timeout for all commands of a page
COMMAND_S = 60  # timeout for one command
FOLLOW_S = 2  # how long to run a command that never exits by itself
END = "end"  # This marker is printed when the shell has run the last command on the page.
TAIL_LINES = 12  # lines of output to show for a failed command
# In expected output, this wildcard matches any text within a line. On a line by itself, it matches
# any number of lines.
WILDCARD = "…"
ADVICE = "mend the example or the code, or write <!-- not run: REASON --> above the block"
_QUANTITY = re.compile(r"\W?[\d.,:]+[A-Za-z%]{0,3}\W?|(?:\d+[dhms]){2,}")


class Step(NamedTuple):
    """The commands at one line of a page, and their expected output (None if the page shows none)."""

    line: int
    typed: tuple[str, ...]
    shown: tuple[str, ...] | None = None

    @property
    def fails(self) -> bool:
        """Return True if the step is expected to fail because the page shows an error."""
        return any(line.startswith("error:") for line in self.shown or ())


def steps_of(page: Page) -> Iterator[Step]:
    for block in page.blocks:
        if block.not_run or block.language not in SHELL or block.file:
            continue
        line, first = block.first
        if first:
            yield Step(line, tuple(first.splitlines()))
        if block.language != "console":
            yield Step(block.line, block.lines)
            continue
        number = 0
        while number < len(block.lines):
            begin, typed = number, [block.lines[number].removeprefix(PROMPT)]
            while typed[-1].endswith("\\"):
                number += 1
                typed.append(block.lines[number].removeprefix("> "))
            number += 1
            end = next(
                (n for n in range(number, len(block.lines)) if block.lines[n].startswith(PROMPT)),
                len(block.lines),
            )
            if block.lines[begin].startswith(PROMPT):
                yield Step(block.line + begin, tuple(typed), block.lines[number:end])
            number = end


def script_of(page: Page) -> str:
    """Return a shell script that runs the page's commands.

    Each command keeps its line number from the page, so that bash reports the right line. Each step
    writes its output to $OUT/LINE.
    """
    lines = [""] * (max((block.line + len(block.lines) for block in page.blocks), default=0) + 1)
    lines[0] = f'source "{PREAMBLE}"'
    for block in page.blocks:
        # In the generated script, put the command that creates the file at the line number of the
        # block's opening fence.
        if block.file and not block.not_run:
            lines[block.line - 2] = (
                f'mkdir -p "$(dirname "{block.file}")"; cp "$OUT/{block.line}" "{block.file}"'
            )
    for step in steps_of(page):
        shown = "" if step.shown is None else "1"
        begin = f'out="$OUT/{step.line}" shown={shown}; exec >>"$out" 2>&1; '
        for number, text in enumerate(step.typed, step.line - 1):
            lines[number] = begin + text
            begin = ""
    return "\n".join([*lines, f"echo {END} >&3", ""])


def run_page(page: Page, directory: Path, environment: Mapping[str, str]) -> list[str]:
    """Run the page's commands in `directory` and return the problems found.

    Each problem includes a line number and the command's output.
    """
    out = directory.with_suffix(".out")
    out.mkdir()
    for block in page.blocks:
        if block.file:
            (out / str(block.line)).write_text(_replace_addresses(block.text, environment))
    script = directory.with_suffix(".sh")
    script.write_text(_replace_addresses(script_of(page), environment))
    failures = directory.with_suffix(".failures")
    command = ["bash", "-c", 'exec bash "$0" 3>&1 1>&2', str(script)]
    with failures.open("wb") as failures_file, contextlib.suppress(subprocess.TimeoutExpired):
        subprocess.run(
            command,
            cwd=directory,
            env={**environment, "OUT": str(out)},
            timeout=PAGE_TIMEOUT_S,
            check=False,
            stdin=subprocess.DEVNULL,
            stdout=failures_file,
            stderr=subprocess.DEVNULL,
        )
    lines = failures.read_text().splitlines()
    found = []
    if lines[-1:] == [END]:
        lines.pop()
    else:
        last = max((int(file.name) for file in out.iterdir() if file.name.isdecimal()), default=1)
        why = f"the shell did not finish the page within {PAGE_TIMEOUT_S:g} s, or cannot read it"
        found.append(f"{page.name}:{last}: {why}{_tail(_read(out / str(last)))}")
    failed = {}
    for failure_line in lines:
        line, code, printed_bytes = map(int, failure_line.split())
        failed[line] = code, printed_bytes
    for step in steps_of(page):
        output = _read(out / str(step.line))
        for line in range(step.line, step.line + len(step.typed)):
            if line in failed and not step.fails:
                code, printed_bytes = failed[line]
                until_then = output.encode()[:printed_bytes].decode(errors="replace")
                typed = step.typed[line - step.line].strip()
                found.append(f"{page.name}:{line}: `{typed}` exits with {code}{_tail(until_then)}")
        if step.shown is not None and (missing := first_missing_line(step.shown, output)):
            found.append(
                f"{page.name}:{step.line}: `{step.typed[0]}` does not print {missing!r} (numbers may "
                f"differ; {WILDCARD} stands for anything){_tail(output)}"
            )
    return [*found, ADVICE] if found else []


def _replace_addresses(text: str, environment: Mapping[str, str]) -> str:
    """Replace the default `cube dev` addresses with those of the test cluster."""
    for port, address in zip(
        ("7700", "7710", "7720"), environment["CUBE_ADDR"].split(","), strict=True
    ):
        text = text.replace(f"127.0.0.1:{port}", address)
    return text


def _read(path: Path) -> str:
    return path.read_text(errors="replace") if path.exists() else ""


def _tail(output: str) -> str:
    lines = output.rstrip().splitlines()[-TAIL_LINES:]
    return "".join(f"\n    {line}" for line in lines) or "; it prints nothing"


def first_missing_line(shown: tuple[str, ...], output: str) -> str:
    """Return the first expected line that is missing or out of order, or "" if all lines match."""
    printed = iter(output.splitlines())
    for line in shown:
        if line.strip() in ("", WILDCARD):
            continue
        pattern = re.compile(r"\s+".join(map(_word_pattern, line.split())))
        if not any(pattern.fullmatch(candidate.strip()) for candidate in printed):
            return line.strip()
    return ""


def _word_pattern(word: str) -> str:
    """Return a regular expression that matches the word, allowing the numbers in it to differ."""
    if _QUANTITY.fullmatch(word):
        return r"\S*\d\S*"
    parts = (re.escape(part) for part in word.split(WILDCARD))
    return ".*".join(re.sub(r"\d+", r"\\d+", part) for part in parts)
