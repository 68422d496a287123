"""A minimal host in its own namespaces, with only glibc, busybox and the single-file build.

It has no Python installation.
"""

import os
import shutil
import subprocess
from pathlib import Path

from tests.e2e.harness import wait_for

LIBRARIES = Path("/lib/x86_64-linux-gnu")
GLIBC = (
    "ld-linux-x86-64.so.2 libc.so.6 libdl.so.2 libm.so.6 libpthread.so.0 librt.so.1 libutil.so.1"
)
_ENTER = """
mount -t proc proc "$1/proc"; mount --rbind /dev "$1/dev"; mount -t tmpfs tmpfs "$1/dev/shm"
ip link set lo up
[ -z "$2" ] || { touch "$1/run/docker.sock"; mount --bind "$2" "$1/run/docker.sock"; }
exec chroot "$1" /bin/sleep 100000
"""


def populate_root(root: Path) -> None:
    busybox = shutil.which("busybox")
    assert busybox is not None, "apt-get install -y busybox-static"
    for name in ("bin", "dev", "etc", "lib64", "opt", "proc", "root", "run", "tmp", "var"):
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    (root / "var" / "run").symlink_to("/run")
    shutil.copy(busybox, root / "bin" / "busybox")
    listed = subprocess.run([busybox, "--list"], capture_output=True, text=True, check=True)
    for tool in {*listed.stdout.split()} - {"busybox"}:
        (root / "bin" / tool).symlink_to("busybox")
    (root / "lib").symlink_to("lib64")
    for name in GLIBC.split():
        shutil.copy(LIBRARIES / name, root / "lib64")
    (root / "etc" / "passwd").write_text("root:x:0:0:root:/root:/bin/sh\n")


class CleanRoot:
    """A minimal root file system running in its own namespaces. Call end() to kill its processes."""

    def __init__(self, root: Path, engine: str = "") -> None:
        self.root = root
        self._started: list[subprocess.Popen[str]] = []
        populate_root(root)
        namespaces = ["--mount", "--pid", "--net", "--fork", "--kill-child"]
        self._process = subprocess.Popen(
            ["unshare", *namespaces, "sh", "-c", _ENTER, "sh", str(root), engine]
        )
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        self._inside = wait_for("a process in the root", lambda: children.read_text().strip())
        wait_for("its root", lambda: os.path.samefile(f"/proc/{self._inside}/root", root))

    def start(self, script: str) -> subprocess.Popen[str]:
        enter = [
            "nsenter",
            "--target",
            self._inside,
            "--mount",
            "--pid",
            "--net",
            "--root",
            "--wd=/",
        ]
        process = subprocess.Popen(
            [*enter, "/bin/env", "-i", "PATH=/bin", "HOME=/root", "/bin/sh", "-c", script],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._started.append(process)
        return process

    def run(self, script: str, code: int = 0) -> str:
        process = self.start(script)
        out = process.communicate(timeout=120)[0]
        self._started.remove(process)
        assert process.returncode == code, out
        return out

    def end(self) -> None:
        self._process.kill()
        self._process.wait()
        for process in self._started:
            process.communicate(timeout=60)
