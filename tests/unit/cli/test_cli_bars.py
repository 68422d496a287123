"""Tasks on their way, on a terminal: redrawn in place, and gone when the result is there."""

from __future__ import annotations

import asyncio
import os
import pty
import select
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from fcntl import ioctl
from pathlib import Path

import msgspec
import pytest

from cube.cli.context import Settings
from cube.cli.output import note
from cube.cli.waiting.progress import TASKS_MAX, Bars, Display, Lines
from cube.cli.waiting.watching import display
from tests.e2e.harness import WAIT_S
from tests.fakes.served import served
from tests.support.builders import job_spec
from tests.support.terminal import Terminal
from tests.unit.cli.test_cli_shown import task

ROOT = Path(__file__).resolve().parents[3]

END = b"\x1b[9m"  # which nobody else writes


class Drawn:
    """Standard error is a terminal of this size; `shown` is what it has shown by now."""

    def __init__(self, columns: int, rows: int) -> None:
        self.terminal = Terminal(columns, rows)
        self._ours, theirs = pty.openpty()
        self.resize(columns, rows)
        self.stream = os.fdopen(theirs, "w")

    def resize(self, columns: int, rows: int) -> None:
        self.terminal.columns, self.terminal.rows = columns, rows
        ioctl(self._ours, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    @property
    def shown(self) -> list[str]:
        _ = self.stream.write(END.decode())
        self.stream.flush()
        data = b""
        while not data.endswith(END):
            data += os.read(self._ours, 1 << 16)
        self.terminal.feed(data)
        return self.terminal.text

    def close(self) -> None:
        self.stream.close()
        os.close(self._ours)


@pytest.fixture
def draw(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int, int], Drawn]]:
    opened: list[Drawn] = []

    def make(columns: int, rows: int) -> Drawn:
        opened.append(Drawn(columns, rows))
        monkeypatch.setattr(sys, "stderr", opened[-1].stream)
        return opened[-1]

    yield make
    for one in opened:
        one.close()


Draw = Callable[[int, int], Drawn]


def test_bars_are_drawn_in_place_and_make_room_for_the_result(draw: Draw) -> None:
    drawn, bars = draw(80, 24), Bars()
    note("shop v2 submitted")
    for state in ("pending", "starting", "running"):
        bars.update([task(0), task(1, state)])
    bars.pause()
    note("shop v1 failed")
    bars.update([task(0, "starting", "a long word" * 20), task(1)])
    assert drawn.shown == [
        "shop v2 submitted",
        "shop v1 failed",
        "  j.g.0  n1  [####------] starting",
        "  j.g.1  n1  [##########] running",
        "  1 of 2 running (0s)",
    ]
    bars.pause()
    note("shop v2 is running")
    assert drawn.shown[1:] == ["shop v1 failed", "shop v2 is running"]


def test_what_runs_and_has_to_be_replaced_is_not_there_yet(draw: Draw) -> None:
    """So the bars of a rollback begin empty, and fill."""
    drawn = draw(80, 24)
    Bars().update([task(0), task(1)], behind={"t1"})
    assert drawn.shown[1:] == ["  j.g.1  n1  [----------] waiting", "  1 of 2 done (0s)"]


@pytest.mark.parametrize(
    ("columns", "row"),
    [
        (200, "  j.g.1  n1  [##--------] preparing: " + "3 layers left " * 5),
        (60, "  j.g.1  n1  [##--------] preparing: 3 layers left 3 layers"),
        (34, "  j.g.1  [##--------] preparing:"),
        (20, "  j.g.1  preparing:"),
    ],
)
def test_a_narrow_terminal_has_fewer_columns(columns: int, row: str, draw: Draw) -> None:
    drawn = draw(columns, 24)
    Bars().update([task(0), task(1, "preparing", "3 layers left " * 5)])
    assert drawn.shown[1] == row.rstrip()
    assert len(drawn.shown) == 3


def test_many_tasks_are_a_line_for_each_group_and_those_in_trouble(draw: Draw) -> None:
    states = ["running"] * 60 + ["starting"] * 20 + ["failed"] * 20
    tasks = [task(slot, state, "no database") for slot, state in enumerate(states)]
    other = msgspec.structs.replace(task(0), id="o", group="other", name="j.other.0")
    drawn = draw(80, 24)
    Bars().update([*tasks, other])
    assert drawn.shown == [
        "  j/g          [######----] 60 of 100 running, 20 starting, 20 failed",
        "  j/other      [##########] 1 of 1 running",
        "  j.g.80   n1  [----------] failed: no database",
        "  j.g.81   n1  [----------] failed: no database",
        "  j.g.82   n1  [----------] failed: no database",
        "  61 of 101 running (0s)",
    ]


def test_no_bar_scrolls_away(draw: Draw) -> None:
    drawn, bars = draw(80, 6), Bars()
    groups = [msgspec.structs.replace(task(n), group=f"g{n}") for n in range(TASKS_MAX + 9)]
    for state in ("starting", "running"):
        bars.update([msgspec.structs.replace(one, state=state) for one in groups])
    assert len(drawn.shown) == 5


def test_a_resized_terminal_keeps_what_others_have_printed(draw: Draw) -> None:
    drawn, bars = draw(80, 24), Bars()
    note("shop v2 submitted")
    for columns in (80, 40, 120):
        drawn.resize(columns, 24)
        bars.update([task(0, "pending", "no room for it on any node " * 9)])
        assert drawn.shown[0] == "shop v2 submitted"
        assert len(drawn.shown) == 3
        bars.update([task(0)])


def test_after_ctrl_z_the_shells_lines_stay(draw: Draw) -> None:
    drawn, bars = draw(80, 24), Bars()
    bars.update([task(0, "starting")])
    note("[1]+  Stopped")
    os.kill(os.getpid(), signal.SIGCONT)
    bars.update([task(0)])
    assert drawn.shown[2:4] == ["[1]+  Stopped", "  j.g.0  n1  [##########] running"]


def test_in_the_background_nothing_is_drawn_where_somebody_types(
    draw: Draw, monkeypatch: pytest.MonkeyPatch
) -> None:
    drawn, bars = draw(80, 24), Bars()
    monkeypatch.setattr(os, "tcgetpgrp", lambda _: os.getpgrp() + 1)
    bars.update([task(0)])
    assert drawn.shown == [""]
    bars.pause()
    note("shop v2 is running")
    assert drawn.shown == ["shop v2 is running"]


@pytest.mark.parametrize(
    ("environment", "is_terminal", "kind", "has_colors"),
    [
        ({}, True, Bars, True),
        ({"NO_COLOR": "1"}, True, Bars, False),
        ({"TERM": "dumb"}, True, Lines, False),
        ({}, False, Lines, False),
    ],
)
def test_bars_and_colors_are_for_terminals_that_can_show_them(
    environment: dict[str, str], is_terminal: bool, kind: type[Display], has_colors: bool,
    draw: Draw, monkeypatch: pytest.MonkeyPatch,
) -> None:  # fmt: skip
    for name, value in ({"TERM": "xterm"} | environment).items():
        monkeypatch.setenv(name, value)
    drawn = draw(80, 24)
    if not is_terminal:
        monkeypatch.setattr(drawn.stream, "isatty", lambda: False, raising=False)
    shown = display(Settings())
    shown.update([task(0)])
    assert type(shown) is kind
    assert "running" in drawn.shown[0]
    assert (drawn.terminal.colors > 1) is has_colors  # the one is END


async def test_ctrl_c_leaves_the_terminal_in_order() -> None:
    async with served() as api:
        api.world.running(job_spec("shop", web={"count": 2}))
        ours, theirs = pty.openpty()
        ioctl(ours, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 100, 0, 0))
        was = termios.tcgetattr(theirs)
        terminal = Terminal(100)
        command = [sys.executable, "-m", "cube", "--addr", api.address, "restart", "shop"]
        restart = subprocess.Popen(
            command, stdin=theirs, stdout=theirs, stderr=theirs, cwd=ROOT, start_new_session=True,
            env={**os.environ, "TERM": "xterm"}, preexec_fn=lambda: ioctl(0, termios.TIOCSCTTY, 0),
        )  # fmt: skip

        def read_until(words: str) -> None:
            while not any(words in line for line in terminal.text):
                assert select.select([ours], [], [], WAIT_S)[0], terminal.text
                terminal.feed(os.read(ours, 1 << 16))

        await asyncio.to_thread(read_until, "[----------] waiting")
        os.write(ours, b"\x03")
        assert await asyncio.to_thread(restart.wait, WAIT_S) == 130
        assert termios.tcgetattr(theirs) == was
        # Before our end is closed: what is still on its way then may be lost.
        await asyncio.to_thread(read_until, "stopped watching")
        os.close(theirs)
        os.close(ours)
    assert terminal.text == [
        "shop v2 restarts; Ctrl-C stops watching, the job keeps running",
        "stopped watching; shop keeps running. next: cube status shop",
    ]
