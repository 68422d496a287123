"""Tests for task progress bars, which are redrawn in place and erased before the result is printed."""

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
from tty import LFLAG

import msgspec
import pytest

from cube.cli.context import Settings
from cube.cli.output import note
from cube.cli.waiting.progress import TASKS_MAX, Display, Lines, ProgressBars
from cube.cli.waiting.watching import display
from tests.e2e.harness import WAIT_S
from tests.fakes.served import served
from tests.support.builders import job_spec
from tests.support.cli.progress_output import task
from tests.support.terminal import Terminal

ROOT = Path(__file__).resolve().parents[4]

END = b"\x1b[9m"  # sentinel that the code under test never writes


class FakeTty:
    """A pseudo-terminal of a given size for stderr. `shown` holds its current contents."""

    def __init__(self, columns: int, rows: int) -> None:
        self.terminal = Terminal(columns, rows)
        self._master, slave = pty.openpty()
        self.resize(columns, rows)
        self.stream = os.fdopen(slave, "w")

    def resize(self, columns: int, rows: int) -> None:
        self.terminal.columns, self.terminal.rows = columns, rows
        ioctl(self._master, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    @property
    def shown(self) -> list[str]:
        _ = self.stream.write(END.decode())
        self.stream.flush()
        data = b""
        while not data.endswith(END):
            data += os.read(self._master, 1 << 16)
        self.terminal.feed(data)
        return self.terminal.text

    def close(self) -> None:
        self.stream.close()
        os.close(self._master)


@pytest.fixture
def draw(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int, int], FakeTty]]:
    opened: list[FakeTty] = []

    def make(columns: int, rows: int) -> FakeTty:
        opened.append(FakeTty(columns, rows))
        monkeypatch.setattr(sys, "stderr", opened[-1].stream)
        return opened[-1]

    yield make
    for one in opened:
        one.close()


Draw = Callable[[int, int], FakeTty]


def test_progress_bars_are_redrawn_in_place_and_erased_before_printing_the_result(
    draw: Draw,
) -> None:
    tty, bars = draw(80, 24), ProgressBars()
    note("shop v2 submitted")
    for state in ("pending", "starting", "running"):
        bars.update([task(0), task(1, state)])
    bars.pause()
    note("shop v1 failed")
    bars.update([task(0, "starting", "a long word" * 20), task(1)])
    assert tty.shown == [
        "shop v2 submitted",
        "shop v1 failed",
        "  j.g.0  n1  [####------] starting",
        "  j.g.1  n1  [##########] running",
        "  1 of 2 running (0s)",
    ]
    bars.pause()
    note("shop v2 is running")
    assert tty.shown[1:] == ["shop v1 failed", "shop v2 is running"]


def test_running_task_that_awaits_replacement_is_shown_as_waiting(draw: Draw) -> None:
    """Showing such tasks as waiting makes the progress bars of a rollback start empty and then fill up."""
    tty = draw(80, 24)
    ProgressBars().update([task(0), task(1)], behind={"t1"})
    assert tty.shown[1:] == ["  j.g.1  n1  [----------] waiting", "  1 of 2 done (0s)"]


@pytest.mark.parametrize(
    ("columns", "row"),
    [
        (200, "  j.g.1  n1  [##--------] preparing: " + "3 layers left " * 5),
        (60, "  j.g.1  n1  [##--------] preparing: 3 layers left 3 layers"),
        (34, "  j.g.1  [##--------] preparing:"),
        (20, "  j.g.1  preparing:"),
    ],
)
def test_progress_bars_drop_columns_on_a_narrow_terminal(
    columns: int, row: str, draw: Draw
) -> None:
    tty = draw(columns, 24)
    ProgressBars().update([task(0), task(1, "preparing", "3 layers left " * 5)])
    assert tty.shown[1] == row.rstrip()
    assert len(tty.shown) == 3


def test_many_tasks_are_summarized_per_group_with_failures_listed(draw: Draw) -> None:
    states = ["running"] * 60 + ["starting"] * 20 + ["failed"] * 20
    tasks = [task(slot, state, "no database") for slot, state in enumerate(states)]
    other = msgspec.structs.replace(task(0), id="o", group="other", name="j.other.0")
    tty = draw(80, 24)
    ProgressBars().update([*tasks, other])
    assert tty.shown == [
        "  j/g          [######----] 60 of 100 running, 20 starting, 20 failed",
        "  j/other      [##########] 1 of 1 running",
        "  j.g.80   n1  [----------] failed: no database",
        "  j.g.81   n1  [----------] failed: no database",
        "  j.g.82   n1  [----------] failed: no database",
        "  61 of 101 running (0s)",
    ]


def test_progress_bars_never_exceed_the_terminal_height(draw: Draw) -> None:
    tty, bars = draw(80, 6), ProgressBars()
    groups = [msgspec.structs.replace(task(n), group=f"g{n}") for n in range(TASKS_MAX + 9)]
    for state in ("starting", "running"):
        bars.update([msgspec.structs.replace(one, state=state) for one in groups])
    assert len(tty.shown) == 5


def test_redraw_after_terminal_resize_keeps_earlier_output(draw: Draw) -> None:
    tty, bars = draw(80, 24), ProgressBars()
    note("shop v2 submitted")
    for columns in (80, 40, 120):
        tty.resize(columns, 24)
        bars.update([task(0, "pending", "no room for it on any node " * 9)])
        assert tty.shown[0] == "shop v2 submitted"
        assert len(tty.shown) == 3
        bars.update([task(0)])


def test_redraw_after_suspending_with_ctrl_z_preserves_the_output_of_the_shell(draw: Draw) -> None:
    tty, bars = draw(80, 24), ProgressBars()
    bars.update([task(0, "starting")])
    note("[1]+  Stopped")
    os.kill(os.getpid(), signal.SIGCONT)
    bars.update([task(0)])
    assert tty.shown[2:4] == ["[1]+  Stopped", "  j.g.0  n1  [##########] running"]


def test_background_process_draws_no_progress_bars(
    draw: Draw, monkeypatch: pytest.MonkeyPatch
) -> None:
    tty, bars = draw(80, 24), ProgressBars()
    monkeypatch.setattr(os, "tcgetpgrp", lambda _: os.getpgrp() + 1)
    bars.update([task(0)])
    assert tty.shown == [""]
    bars.pause()
    note("shop v2 is running")
    assert tty.shown == ["shop v2 is running"]


@pytest.mark.parametrize(
    ("environment", "is_terminal", "kind", "has_colors"),
    [
        ({}, True, ProgressBars, True),
        ({"NO_COLOR": "1"}, True, ProgressBars, False),
        ({"TERM": "dumb"}, True, Lines, False),
        ({}, False, Lines, False),
    ],
)
def test_bars_and_colors_are_used_only_on_capable_terminals(
    environment: dict[str, str],
    is_terminal: bool,
    kind: type[Display],
    has_colors: bool,
    draw: Draw,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in ({"TERM": "xterm"} | environment).items():
        monkeypatch.setenv(name, value)
    tty = draw(80, 24)
    if not is_terminal:
        monkeypatch.setattr(tty.stream, "isatty", lambda: False, raising=False)
    shown = display(Settings())
    shown.update([task(0)])
    assert type(shown) is kind
    assert "running" in tty.shown[0]
    assert (tty.terminal.colors > 1) is has_colors  # the END sentinel counts as one color sequence


async def test_ctrl_c_restores_terminal_and_erases_progress_bars() -> None:
    async with served() as api:
        api.world.running(job_spec("shop", web={"count": 2}))
        master, slave = pty.openpty()
        ioctl(master, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 100, 0, 0))
        # On Ctrl-C, the kernel would discard the unread part of a frame, and its echo of "^C" would
        # race with the program's last output.
        original_attrs = termios.tcgetattr(slave)
        original_attrs[LFLAG] = original_attrs[LFLAG] & ~termios.ECHO | termios.NOFLSH
        termios.tcsetattr(slave, termios.TCSANOW, original_attrs)
        terminal = Terminal(100)
        command = [sys.executable, "-m", "cube", "--addr", api.address, "restart", "shop"]
        restart = subprocess.Popen(
            command,
            stdin=slave,
            stdout=slave,
            stderr=slave,
            cwd=ROOT,
            start_new_session=True,
            env={**os.environ, "TERM": "xterm"},
            preexec_fn=lambda: ioctl(0, termios.TIOCSCTTY, 0),
        )

        def read_until(text: str) -> None:
            while not any(text in line for line in terminal.text):
                assert select.select([master], [], [], WAIT_S)[0], terminal.text
                terminal.feed(os.read(master, 1 << 16))

        await asyncio.to_thread(read_until, "[----------] waiting")
        os.write(master, b"\x03")
        assert await asyncio.to_thread(restart.wait, WAIT_S) == 130
        assert termios.tcgetattr(slave) == original_attrs
        # Read before closing the terminal, because closing may discard pending output.
        await asyncio.to_thread(read_until, "next: cube status shop")
        os.close(slave)
        os.close(master)
    assert terminal.text == [
        "shop v2 is restarting; Ctrl-C stops watching but leaves the job running",
        "stopped watching; shop keeps running. next: cube status shop",
    ]
