"""Run hosts in QEMU, on a bridge in a network namespace from which nothing else is reachable.

All state is in files, so a later process can continue with hosts that are still running.

An emulated host is tens of times slower than any real one, and would spend most of its time on
heartbeats and timeouts. Without KVM, libfaketime therefore slows the clocks of the whole lab.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import time
import zlib
from collections.abc import Callable
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any

from tests.real_hosts.disk import HOSTS_MAX, ROUTER, address_of, mac_of

TIMEOUT_S = 1800  # for one command or condition; an emulated host is tens of times slower
WAIT = ("--timeout", f"{TIMEOUT_S - 30}s")
BOOT_TIMEOUT_S = 1800
HOST_COMMAND_TIMEOUT_S = 3600  # for a whole `cube host` command
KVM_TRIAL_TIMEOUT_S = 30  # with KVM, a kernel starts in a second or two
POLL_INTERVAL_S = 10
MEMORY_MIB = 3072
SLOWDOWN = 6  # real seconds in one second of an emulated host
LIBFAKETIME = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1"
MACHINE_OPTIONS = ("-nodefaults", "-machine", "q35", "-cpu", "Nehalem", "-display", "none")
KERNEL_OPTIONS = (
    "root=/dev/vda rw console=ttyS0 quiet mitigations=off nokaslr nowatchdog cryptomgr.notests "
    "norandmaps init_on_alloc=0"
)
SSH_OPTIONS = (
    "StrictHostKeyChecking=no UserKnownHostsFile=/dev/null LogLevel=ERROR BatchMode=yes "
    "KexAlgorithms=curve25519-sha256 ConnectTimeout=60 ServerAliveInterval=30 "
    "ControlMaster=auto ControlPersist=yes"  # a handshake takes seconds, so share one connection
)
# ssh finds its configuration in the account's home, whatever $HOME is. These options come first, so
# they override Cube's, which are too impatient for an emulated host.
LAPTOP_SSH = """#!/bin/sh
exec {ssh} -F/dev/null -i{home}/key -oUserKnownHostsFile={home}/known_hosts \\
  -oKexAlgorithms=curve25519-sha256 -oConnectTimeout=60 -oServerAliveInterval=30 "$@"
"""


class CommandFailed(Exception):
    """A command exited with an error, or timed out."""


def eventually(check: Callable[[], object], timeout_s: float = TIMEOUT_S) -> None:
    """Call `check` until it stops failing. Raise its last error after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            check()
        except AssertionError, CommandFailed:
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_INTERVAL_S)
        else:
            return


def _run(*argv: str | Path, data: bytes = b"", timeout_s: float = TIMEOUT_S) -> str:
    try:
        done = subprocess.run(argv, input=data, capture_output=True, timeout=timeout_s, check=False)
    except subprocess.TimeoutExpired as error:
        raise CommandFailed(f"{argv[-1]}: no result after {timeout_s} s") from error
    if done.returncode:
        output = (done.stdout + done.stderr).decode(errors="replace")
        raise CommandFailed(f"{argv[-1]}: exit code {done.returncode}: {output}")
    return done.stdout.decode(errors="replace").strip()


def boots_with_kvm(kernel: Path, timeout_s: float = KVM_TRIAL_TIMEOUT_S) -> bool:
    """Return True if KVM can run `kernel` up to the point where it mounts the root file system.

    Some virtual machines have /dev/kvm although they cannot run a guest. QEMU then pauses the guest
    instead of exiting.
    """
    argv = ["qemu-system-x86_64", "-accel", "kvm", *MACHINE_OPTIONS, "-kernel", str(kernel)]
    argv += ["-append", "console=ttyS0 panic=-1", "-no-reboot", "-serial", "stdio"]
    try:
        done = subprocess.run(argv, input=b"", capture_output=True, timeout=timeout_s, check=False)
    except subprocess.TimeoutExpired:
        return False
    return b"Unable to mount root fs" in done.stdout


class Lab:
    """Three hosts, and a laptop on their network that runs `program` without emulation."""

    def __init__(self, directory: Path, program: Path) -> None:
        self.directory = directory
        self.program = program
        self.has_kvm = False  # set by start()
        self._home = directory / "laptop"
        # This one is short enough for the sockets of the laptop's shared SSH connections.
        self._runtime = Path(f"/run/cube-vm-{zlib.crc32(bytes(directory))}")
        self.hosts = [Host(self, number) for number in range(1, HOSTS_MAX + 1)]
        self._namespace = Path("/run/netns", self._runtime.name)
        self.enter = ("nsenter", f"--net={self._namespace}")

    def host(self, name: str) -> Host:
        hosts = {host.name: host for host in self.hosts}
        assert name in hosts, name
        return hosts[name]

    def outside(self, *argv: str | Path, data: bytes = b"") -> str:
        """Run a command on the laptop and return its output."""
        return _run(*self.enter, *argv, data=data)

    def cube(self, *arguments: str | Path, data: bytes = b"") -> str:
        return self.outside(*self._cube_command(), *arguments, data=data)

    def cube_host(self, *arguments: str) -> str:
        """Run `cube host`, and return its messages, which also go to the file `cube-host.log`."""
        log = self.directory / "cube-host.log"
        argv = (*self._cube_command(), "host", *arguments, "--yes", f"--timeout={BOOT_TIMEOUT_S}s")
        script = ("bash", "-o", "pipefail", "-c", '"$@" 2>&1 | tee -a "$0"', log)
        return _run(*self.enter, *script, *argv, timeout_s=HOST_COMMAND_TIMEOUT_S)

    def lend_unpacked_program(self) -> None:
        """Give the hosts the laptop's unpacked copy of `program`, which takes them minutes to make."""
        self.cube("version")
        programs = self._home / "programs"
        name = max(programs.iterdir(), key=os.path.getmtime).name
        archive = subprocess.check_output(["tar", "-cC", programs, name])
        script = (
            f"test -e /opt/cube/{name} && exit; mkdir -p /opt/cube/lent; cd /opt/cube; "
            f"tar -xC lent; sync; mv lent/{name} .; rmdir lent"
        )
        self.on_all(lambda host: host.run(script, archive))

    def _cube_command(self) -> list[str]:
        home = self._home
        places = (f"HOME={home}", f"CUBE_PROGRAMS={home}/programs", f"CUBE_DATA_DIR={home}/none")
        variables = (f"PATH={home}:{os.defpath}", f"XDG_RUNTIME_DIR={self._runtime}", *places)
        return ["env", "-i", *variables, *self.clock_variables(), str(self.program)]

    def clock_variables(self) -> list[str]:
        """Return the environment that puts a process that starts now on the lab's clock."""
        if self.has_kvm:
            return []
        age_s = time.time() - (self._home / "key").stat().st_mtime
        behind_s = age_s - age_s / SLOWDOWN
        return [
            f"LD_PRELOAD={LIBFAKETIME}",
            f"FAKETIME=-{behind_s:.0f} x{1 / SLOWDOWN}",
            "FAKETIME_DONT_FAKE_MONOTONIC=0",
            "NO_FAKE_STAT=1",
        ]

    def items(self, *arguments: str) -> list[dict[str, Any]]:
        return list(json.loads(self.cube(*arguments, "-o", "json"))["items"])

    def on_all(self, action: Callable[[Host], object]) -> None:
        # Unlike ThreadPoolExecutor, this pool does not wait for its threads after an interrupt.
        with ThreadPool(len(self.hosts)) as pool:
            pool.map(action, self.hosts)

    def start(self, disk: Path) -> None:
        """Create and boot the hosts that are not running yet."""
        if not self._home.exists():
            self._set_up_laptop(disk)
        self._runtime.mkdir(exist_ok=True)
        if not self._namespace.exists():
            _run("ip", "netns", "add", self._namespace.name)
            lines = ["link set lo up", f"link add lan address {mac_of(254)} up type bridge"]
            lines.append(f"address add {ROUTER}/24 dev lan")
            for host in self.hosts:
                lines.append(f"tuntap add {host.name} mode tap")
                lines.append(f"link set {host.name} master lan up")
            self.outside("ip", "-batch", "-", data="\n".join(lines).encode())
        self.has_kvm = boots_with_kvm(disk / "vmlinuz")
        for host in self.hosts:
            host.create(disk)
        self.on_all(Host.boot)

    def _set_up_laptop(self, disk: Path) -> None:
        self._home.mkdir(parents=True)
        shutil.copy(disk / "key", self._home)
        known = "".join(f"{host.address} {(disk / 'host-key').read_text()}" for host in self.hosts)
        (self._home / "known_hosts").write_text(known)
        (self._home / "ssh").write_text(LAPTOP_SSH.format(ssh=shutil.which("ssh"), home=self._home))
        (self._home / "ssh").chmod(0o755)

    def destroy(self) -> None:
        self.on_all(Host.unplug)
        if self._namespace.exists():
            _run("ip", "netns", "delete", self._namespace.name)
        for directory in (self.directory, self._runtime):
            shutil.rmtree(directory, ignore_errors=True)


class Host:
    """A virtual machine. Its console is written to the file `console` in its directory."""

    def __init__(self, lab: Lab, number: int) -> None:
        self.name = f"h{number}"
        self.address = address_of(number)
        self._mac = mac_of(number)
        self._lab = lab
        self._directory = lab.directory / self.name

    def ssh_command(self) -> list[str]:
        options = [f"-o{option}" for option in SSH_OPTIONS.split()]
        options += ["-F/dev/null", f"-i{self._directory}/key", f"-S{self._directory}/ssh"]
        return [*self._lab.enter, "ssh", *options, f"root@{self.address}"]

    def run(self, script: str, data: bytes = b"") -> str:
        """Run a shell script as root, stopping at its first error, and return its output."""
        return _run(*self.ssh_command(), f"set -eo pipefail; {script} # on {self.name}", data=data)

    def put(self, path: str, data: bytes, mode: int = 0o644) -> None:
        self.run(f"install -D -m {mode:o} /dev/stdin {path}", data)

    def create(self, disk: Path) -> None:
        if self._directory.exists():
            return
        self._directory.mkdir()
        for name in ("root.img", "vmlinuz", "initrd", "key"):
            (self._directory / name).hardlink_to(disk / name)
        _run("qemu-img", "create", "-fqcow2", "-Fraw", "-broot.img", self._directory / "disk")

    def boot(self) -> None:
        """Turn the host on if it is off, and wait until sshd is running."""
        if self._pid() is None:
            clock = self._lab.clock_variables()
            self._lab.outside("env", *clock, "qemu-system-x86_64", *self._qemu_options())
        eventually(lambda: self.run("true"), BOOT_TIMEOUT_S)

    def unplug(self) -> None:
        """Cut the power. The host loses its page cache, but nothing that it has sent to its disk."""
        if (pid := self._pid()) is not None:
            os.kill(pid, signal.SIGKILL)

        def is_off() -> None:
            assert self._pid() is None, f"{self.name} is still running"

        eventually(is_off)
        hang_up = ["ssh", "-F/dev/null", f"-S{self._directory}/ssh", "-Oexit", self.name]
        subprocess.run(hang_up, capture_output=True, check=False)

    def _pid(self) -> int | None:
        try:
            pid = int((self._directory / "pid").read_text())
            command = Path(f"/proc/{pid}/cmdline").read_bytes()
        except OSError, ValueError:
            return None
        return pid if bytes(self._directory / "disk") in command else None

    def _qemu_options(self) -> list[str]:
        here, kernel = self._directory, f"{KERNEL_OPTIONS} systemd.hostname={self.name}"
        has_kvm = self._lab.has_kvm
        bogomips = re.search(r"bogomips\s*: ([\d.]+)", Path("/proc/cpuinfo").read_text())
        if bogomips and not has_kvm:
            # On a busy machine the guest calibrates its clock wrongly, and systemd then freezes.
            tsc_khz = float(bogomips[1]) * 500 * SLOWDOWN
            kernel += f" no_timer_check tsc=reliable tsc_early_khz={tsc_khz:.0f}"
        options = [
            ("accel", "kvm" if has_kvm else "tcg,tb-size=1024"),
            ("m", MEMORY_MIB),
            ("pidfile", here / "pid"),
            ("kernel", here / "vmlinuz"),
            ("initrd", here / "initrd"),
            ("append", kernel),
            ("serial", f"file:{here}/console"),
            ("drive", f"file={here}/disk,if=virtio,cache=unsafe"),
            ("device", "virtio-rng-pci"),
            ("netdev", f"tap,id=lan,ifname={self.name},script=no,downscript=no"),
            ("device", f"virtio-net-pci,netdev=lan,romfile=,mac={self._mac}"),
        ]
        words = [word for name, value in options for word in (f"-{name}", str(value))]
        return [*MACHINE_OPTIONS, "-daemonize", *words]
