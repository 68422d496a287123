"""Test hosts that run their own systemd in Linux namespaces.

Each host sees this machine's files, or another system's, through a disposable overlay and uses a
network namespace from tests.faults.networks. The hosts require root and Debian's systemd, and boot
in about a second.

On a host with this machine's files, the `cube` executable has the same path (`CUBE`) as here.
scripts/tools/systemd-hosts starts hosts for interactive use.
"""

import contextlib
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import cube
from tests.faults.networks import Hosts, inside
from tests.raft.disks import HOST_DISK_MB, Disk
from tests.support.programs import ENGINE_CONFIG, ENGINE_PROGRAMS, find_program

BOOT_TIMEOUT_S = 60.0  # this timeout is generous, to allow for a busy machine
COMMAND_TIMEOUT_S = 120.0
SHUTDOWN_TIMEOUT_S = 85.0  # systemd waits 90 s for a process that ignores SIGTERM
CUBE = str(Path(sys.executable).with_name("cube"))
# Use a tmpfs, because an overlay's upper directory cannot be inside its lower directory.
LAYERS = Path("/dev/shm")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# Systemd units that would affect this machine's shared kernel, or that would only slow down
# booting.
MASKED = (
    "systemd-sysctl.service", "systemd-modules-load.service", "systemd-udevd.service",
    "systemd-udev-trigger.service", "systemd-udevd-control.socket", "systemd-udevd-kernel.socket",
    "systemd-tmpfiles-setup.service", "systemd-tmpfiles-setup-dev.service",
    "systemd-tmpfiles-clean.timer", "systemd-binfmt.service", "systemd-random-seed.service",
    "systemd-logind.service", "systemd-remount-fs.service", "systemd-update-utmp.service",
    "systemd-update-utmp-runlevel.service", "systemd-user-sessions.service", "getty.target",
    "kmod-static-nodes.service", "proc-sys-fs-binfmt_misc.automount", "dev-hugepages.mount",
    "dev-mqueue.mount", "sys-kernel-config.mount", "sys-kernel-debug.mount",
    "sys-kernel-tracing.mount", "sys-fs-fuse-connections.mount", "modprobe@configfs.service",
    "modprobe@drm.service", "modprobe@dm_mod.service", "modprobe@loop.service",
    "modprobe@efi_pstore.service", "modprobe@fuse.service",
)  # fmt: skip
ENGINE_UNITS = ("docker.service", "docker.socket", "containerd.service")
_UNSHARE_SCRIPT = r"""
echo $$ > "$GROUP/cgroup.procs"
exec unshare --pid --fork --kill-child --mount --uts --ipc --cgroup bash -c "$SECOND" 2> "$D/errors"
"""
_BOOT_SCRIPT = r"""
set -e
mount --make-rprivate /
mount -t overlay overlay -o "lowerdir=$LOWER,upperdir=$D/upper,workdir=$D/work" "$D/root"
cd "$D/root"
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
for node in null zero full random urandom tty; do
  mknod -m 666 dev/$node c $(stat -c '0x%t 0x%T' /dev/$node)
done
cat /proc/sys/kernel/random/uuid > run/boot_id
mount --bind run/boot_id proc/sys/kernel/random/boot_id
mkdir -p dev/pts dev/shm dev/net run/lock var/log/journal "$D/journal"
mknod -m 666 dev/net/tun c 10 200
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
mount -t tmpfs -o mode=1777 tmpfs dev/shm
mount --bind "$D/system" etc/systemd/system
mount --bind "$D/journal" var/log/journal
for name in docker containerd; do  # the engine's overlays cannot be on another overlay
  mkdir -p "$D/$name" var/lib/$name
  mount --bind "$D/$name" var/lib/$name
done
hostname "$NAME"
echo "$NAME" > etc/hostname
echo "$MACHINE" > etc/machine-id
pivot_root . .
umount -l .
exec env -i container=cube PATH="$PATH" /lib/systemd/systemd \
  --unit=multi-user.target --log-target=journal --show-status=no
"""
# A reboot clears the kernel's network state, but the host's network namespace outlives it.
_CLEAR_NETWORK = r"""
nft flush ruleset
for link in $(ip -brief link | cut -d' ' -f1 | cut -d@ -f1 | grep -vxe lo -e eth0); do
  ip link del $link
done
"""


class SystemdHost:
    """A host that runs systemd in the `ip netns` namespace `network`.

    It starts with the files in `root`, and its changes persist until `close()` is called. They are
    in the directory `changes`. The host boots again by itself if its systemd reboots.

    With `has_disk`, all its changes are on a file system of its own, which can lose power.
    """

    def __init__(
        self, name: str, network: str, root: Path = Path("/"), *, has_disk: bool = False
    ) -> None:
        self.name, self._network, self._root = name, network, root
        self._directory = LAYERS / f"cube-test-{os.getpid()}-{name}"
        self.disk = Disk(self._directory, HOST_DISK_MB) if has_disk else None
        for part in ("upper", "work", "root", "system"):
            (self._directory / part).mkdir(parents=True)
        self.engine_data = self._directory / "docker"
        self.changes, self.units = self._directory / "upper", self._directory / "system"
        for unit in (*MASKED, *(ENGINE_UNITS if root == Path("/") else ())):
            (self.units / unit).symlink_to("/dev/null")
        self._power = threading.RLock()
        self._group = _cgroup2_root() / self._directory.name
        self._outer: subprocess.Popen[bytes] | None = None
        self._pid = 0  # PID of the host's systemd, as seen from this machine

    def boot(self) -> None:
        self._group.mkdir(exist_ok=True)
        self._outer = subprocess.Popen(
            self._in_network(_UNSHARE_SCRIPT),
            stdin=subprocess.DEVNULL,
            env={
                "PATH": PATH, "D": str(self._directory), "GROUP": str(self._group), "NAME": self.name,
                "SECOND": _BOOT_SCRIPT, "MACHINE": self.name.encode().hex().rjust(32, "0"),
                "LOWER": str(self._root),
            },
        )  # fmt: skip
        until(self._has_booted, BOOT_TIMEOUT_S)
        threading.Thread(target=self._boot_after_reboot, args=[self._outer], daemon=True).start()

    def _boot_after_reboot(self, outer: subprocess.Popen[bytes]) -> None:
        if outer.wait() != -signal.SIGHUP:  # see "Behavior inside PID namespaces" in reboot(2)
            return
        with self._power:
            if self._outer is outer:
                self.power_on()

    def power_on(self) -> None:
        """Boot a host that has run before, without the kernel state that it left behind."""
        self._remove_cgroups()
        subprocess.run(self._in_network(_CLEAR_NETWORK), capture_output=True, check=False)
        self.boot()

    def _in_network(self, script: str) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{self._network}", "--", "bash", "-c", script]

    def path(self, name: str) -> Path:
        """Return the path at which this machine sees one of the running host's files."""
        return Path(f"/proc/{self._pid}/root{name}")

    def give_program_to_root(self) -> None:
        """Make Cube's files writable only by root, as `cube agent install` requires.

        The checkout may be anywhere and belong to any user. The changes affect only this host's
        overlay.
        """
        trees = {Path(cube.__file__).parent, Path(sys.prefix)} - {Path(sys.base_prefix)}
        paths = {*trees, Path(CUBE), Path(sys.executable), Path(os.__file__)}
        paths |= {path for tree in trees for path in tree.rglob("*") if path.is_symlink()}
        paths |= {path.resolve() for path in paths}
        steps = {step for path in paths for step in (path, *path.parents)}
        # Change only the files that need changing, because each changed file is copied into the
        # overlay.
        repair = shlex.split(
            "! -uid 0 -exec chown -h 0 {} + , ! -type l ! -perm -1000 "
            "( -perm -002 -o -perm -020 ! -gid 0 ) -exec chmod go-w {} +"
        )
        self.run("find", *map(str, steps), "-maxdepth", "0", *repair)
        self.run("find", "-H", *map(str, trees), *repair)

    def start_engine(self) -> None:
        """Run the tests' engine under Debian's own units, and give it the busybox image."""
        replace = '[ "$1" -ef "$(command -v "$0")" ] || ln -sf "$1" "$(command -v "$0")"'
        for name in ENGINE_PROGRAMS:
            self.run("sh", "-c", replace, name, find_program(name) or name)
        configure = 'mkdir -p /etc/docker; echo "$0" > /etc/docker/daemon.json'
        self.run("sh", "-c", configure, json.dumps(ENGINE_CONFIG))
        self.run("systemctl", "unmask", *ENGINE_UNITS)
        self.run("systemctl", "enable", "--now", *ENGINE_UNITS)
        script = Path(cube.__file__).parents[1] / "scripts" / "tools" / "busybox-image"
        self.run(sys.executable, str(script), "--host", "unix:///run/docker.sock")

    def _has_booted(self) -> bool:
        assert self._outer is not None
        assert self._outer.poll() is None, (self._directory / "errors").read_text()
        outer = self._outer.pid
        children = Path(f"/proc/{outer}/task/{outer}/children").read_text().split()
        if not children or Path(f"/proc/{children[0]}/comm").read_text() != "systemd\n":
            return False
        self._pid = int(children[0])
        return self.run("systemctl", "is-system-running", code=None).stdout in (
            "running\n",
            "degraded\n",
        )

    def run(
        self, *args: str, code: int | None = 0, text: str = "", **env: str
    ) -> subprocess.CompletedProcess[str]:
        """Run a command as root on the host.

        Unless `code` is None, assert that the command's exit code equals `code`.
        """
        result = subprocess.run(
            [*self.inside(), *args],
            capture_output=True,
            text=True,
            input=text,
            check=False,
            timeout=COMMAND_TIMEOUT_S,
            env={"PATH": PATH, "HOME": "/root", **env},
        )
        details = f"{self.name}: {args}: exit {result.returncode}\n{result.stdout}{result.stderr}"
        assert code is None or result.returncode == code, details
        return result

    def inside(self) -> list[str]:
        """Return the command prefix that runs a program inside this host."""
        spaces = ("-m", "-u", "-i", "-n", "-p", "-C", "-r", "-w")
        return ["nsenter", f"--target={self._pid}", *spaces, "--"]

    def dial(self, address: str, port: int, timeout_s: float) -> socket.socket:
        """Open a TCP connection from this host's network, even while the host is off."""
        with inside(f"/run/netns/{self._network}"):
            sock = socket.socket()
        try:
            sock.settimeout(timeout_s)
            sock.connect((address, port))
        except OSError:
            sock.close()
            raise
        return sock

    def shell(self) -> None:
        path = f"{Path(CUBE).parent}:{PATH}"
        subprocess.run([*self.inside(), "bash"], check=False, env={**os.environ, "PATH": path})

    def cube(self, *args: str, code: int | None = 0, **env: str) -> str:
        """Run a `cube` command on the host and return its combined stdout and stderr."""
        result = self.run(CUBE, *args, code=code, **env)
        return result.stdout + result.stderr

    def begin_shutdown(self) -> None:
        self.run("systemctl", "poweroff", "--no-block", code=None)

    def wait_until_off(self) -> None:
        assert self._outer is not None
        self._outer.wait(SHUTDOWN_TIMEOUT_S)
        self._pid, self._outer = 0, None

    def power_off(self) -> None:
        """Cut the host's power. Afterwards, its disk shows what has survived."""
        if self.disk is not None:
            self.disk.cut_power()
        self._kill()
        if self.disk is not None:
            self.disk.restore_power()

    def _kill(self) -> None:
        with self._power:
            if self._outer is not None and self._outer.poll() is None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(self._pid or self._outer.pid, signal.SIGKILL)
                self._outer.wait()
            self._pid, self._outer = 0, None

    def close(self) -> None:
        self._kill()
        self._remove_cgroups()
        if self.disk is not None:
            self.disk.remove()
        shutil.rmtree(self._directory, ignore_errors=True)

    def _remove_cgroups(self) -> None:
        for group in sorted(self._group.glob("**/"), reverse=True):
            with contextlib.suppress(OSError):
                group.rmdir()


@contextlib.contextmanager
def systemd_hosts(count: int) -> Iterator[list[SystemdHost]]:
    """Yield `count` booted hosts named h1, h2, … with the addresses 10.99.0.1, 10.99.0.2, …"""
    with contextlib.ExitStack() as stack:
        network = Hosts(count)
        stack.callback(network.close)
        hosts = []
        for number in range(1, count + 1):
            host = SystemdHost(f"h{number}", network.space(number))
            stack.callback(host.close)
            host.boot()
            host.give_program_to_root()
            hosts.append(host)
        yield hosts


def until(is_true: Callable[[], bool], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while not is_true():
        assert time.monotonic() < deadline, "it never came true"
        time.sleep(0.05)


def _cgroup2_root() -> Path:
    """Return this machine's cgroup v2 mount point. Each host gets a subtree below it."""
    for line in Path("/proc/mounts").read_text().splitlines():
        _, place, kind, *_ = line.split()
        if kind == "cgroup2":
            return Path(place)
    raise AssertionError("this kernel has no cgroup2")
