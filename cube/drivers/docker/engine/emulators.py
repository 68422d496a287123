"""Find the foreign platforms whose programs this host's kernel passes to an emulator.

Source: Documentation/admin-guide/binfmt-misc.rst in the kernel, and elf(5).
"""

import contextlib
import re
from pathlib import Path

BINFMT_MISC = Path("/proc/sys/fs/binfmt_misc")

# The values of e_machine, as they appear in a rule. The byte order is the architecture's own.
_PLATFORMS = {
    "3e00": "linux/amd64",
    "0300": "linux/386",
    "b700": "linux/arm64",
    "2800": "linux/arm/v7",
    "f300": "linux/riscv64",
    "1500": "linux/ppc64le",
    "0016": "linux/s390x",
}
# Without the flag F, the kernel would look for the emulator inside the container.
_RULE = re.compile(r"enabled\n.*\nflags: \w*F\w*\noffset 0\nmagic 7f454c46\w{28}(\w{4})")


def emulated_platforms(directory: Path = BINFMT_MISC) -> list[str]:
    """Return the platforms that containers on this host can run through an emulator."""
    machines = set()
    with contextlib.suppress(OSError):
        for path in directory.iterdir():
            if path.name != "register" and (rule := _RULE.match(path.read_text(errors="replace"))):
                machines.add(rule[1])
    return sorted(platform for machine, platform in _PLATFORMS.items() if machine in machines)
