"""Tests for reading the kernel's binfmt_misc rules."""

from pathlib import Path

import pytest

from cube.drivers.docker.engine.emulators import emulated_platforms

# as Linux shows the rule of Debian's qemu-user-static
RULE = """enabled
interpreter /usr/libexec/qemu-binfmt/aarch64-binfmt-P
flags: POCF
offset 0
magic 7f454c460201010000000000000000000200b700
mask ffffffffffffff00fffffffffffffffffeffffff
"""


@pytest.mark.parametrize(
    ("rule", "platforms"),
    [
        (RULE, ["linux/arm64"]),
        (RULE.replace("b700", "3e00"), ["linux/amd64"]),
        (RULE.replace("enabled", "disabled"), []),
        (RULE.replace("POCF", "OC"), []),
        ("enabled\ninterpreter /usr/bin/python3.11\nflags: \noffset 0\nmagic a70d0d0a\n", []),
    ],
)
def test_only_emulators_that_work_in_containers_count(
    tmp_path: Path, rule: str, platforms: list[str]
) -> None:
    (tmp_path / "status").write_text("enabled\n")
    (tmp_path / "rule").write_text(rule)
    assert emulated_platforms(tmp_path) == platforms


def test_host_without_binfmt_misc_emulates_nothing(tmp_path: Path) -> None:
    assert emulated_platforms(tmp_path / "missing") == []
