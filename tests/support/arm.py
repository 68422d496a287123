"""Run arm64 programs under QEMU's user-mode emulation, without changing the host's binfmt_misc."""

import shlex

import pytest

from tests.support.programs import PREFIXES

ROOT = PREFIXES / "arm64"
# The start of an arm64 program's ELF header and its mask, from QEMU's scripts/qemu-binfmt-conf.sh.
_MAGIC = bytes.fromhex("7f454c460201010000000000000000000200b700")
_MASK = bytes.fromhex("ffffffffffffff00fffffffffffffffffeffffff")


def emulating() -> list[str]:
    """Return a wrapper that execs a command in namespaces whose kernel runs arm64 programs.

    A binfmt_misc of one's own needs Linux 6.7.
    """
    qemu = ROOT / "usr/bin/qemu-aarch64-static"
    if not qemu.exists():
        pytest.skip("needs an emulator for arm64: run scripts/tools/arm-emulator")
    magic, mask = ("".join(f"\\x{byte:02x}" for byte in data) for data in (_MAGIC, _MASK))
    rule = shlex.quote(f":qemu-aarch64:M::{magic}:{mask}:{qemu}:F")
    script = (
        "mount -t binfmt_misc none /proc/sys/fs/binfmt_misc && "
        f'printf %s {rule} >/proc/sys/fs/binfmt_misc/register && exec "$@"'
    )
    return ["unshare", "-Urm", "env", f"QEMU_LD_PREFIX={ROOT}", "sh", "-c", script, "sh"]
