"""Build the disk, kernel and initial RAM disk of a Debian server with systemd and Docker."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
from pathlib import Path

SUITE = "trixie"
SERVER_PACKAGES = (
    "linux-image-cloud-amd64 tiny-initramfs systemd-sysv systemd-resolved libpam-systemd udev dbus "
    "kmod apparmor procps openssh-server curl ca-certificates busybox-static firewalld "
    "docker.io docker-cli docker-buildx"
)
README_PACKAGES = "wireguard-tools nftables iptables iproute2 conntrack rsync"
HOSTS_MAX = 3
ROUTER = "10.0.0.254"

_BEFORE_PACKAGES = {
    "usr/sbin/policy-rc.d": "#!/bin/sh\nexit 101\n",  # start no service on the building machine
    "etc/dpkg/dpkg.cfg.d/quick": "force-unsafe-io\n"
    + "".join(f"path-exclude /usr/share/{name}/*\n" for name in ("doc", "man", "locale")),
    "etc/apt/apt.conf.d/quick": 'APT::Install-Recommends "false";\nAcquire::Languages "none";\n',
}
_AFTER_PACKAGES = {
    "etc/machine-id": "",  # each host generates its own
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/fstab": "/dev/vda / ext4 defaults 0 0\n",
    # Under emulation, units miss systemd's usual 90 s.
    "etc/systemd/system.conf.d/slow.conf": (
        "[Manager]\nDefaultTimeoutStartSec=600\nDefaultDeviceTimeoutSec=600\n"
    ),
}
# AppArmor stays on, with Docker's profile. Compiling the hundred profiles of desktop programs would
# double the time to boot.
_CONFIGURE = """
rm -f /etc/hostname /var/lib/dbus/machine-id
ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
systemctl enable systemd-networkd systemd-resolved
systemctl disable firewalld
systemctl mask apt-daily.timer apt-daily-upgrade.timer fstrim.timer getty@tty1.service
find /etc/apparmor.d -maxdepth 1 -type f ! -name runc ! -name crun ! -name busybox -delete
mkdir -p /etc/systemd/system-generators
for name in ssh gpt-auto hibernate-resume sysv tpm2 rc-local; do
    ln -sf /dev/null /etc/systemd/system-generators/systemd-$name-generator
done
ldconfig
touch /etc/.updated /var/.updated
kernel=$(ls /usr/lib/modules | sort -V | tail -n 1)
mktirfs -m no -M no --include-modules=virtio_pci,virtio_blk,ext4 -o /boot/initrd $kernel
cp /boot/vmlinuz-$kernel /boot/vmlinuz
apt-get clean
"""


def address_of(number: int) -> str:
    return f"10.0.0.{number}"


def mac_of(number: int) -> str:
    return f"52:54:00:00:00:{number:02x}"


def configured_mirror() -> str:
    """Return the Debian mirror that this machine's apt uses, or "" if it uses none."""
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    if not shutil.which(query[0]):
        return ""
    listed = subprocess.run(query, capture_output=True, text=True, check=False).stdout
    return next(iter(listed.split()), "")


def build(directory: Path, mirror: str) -> None:
    """Write root.img, vmlinuz, initrd and the SSH key to `directory`, unless they are up to date.

    The unpacked system is kept, so a change to this module does not download it again.
    """
    stamp, recipe = directory / "recipe", hashlib.sha256(Path(__file__).read_bytes()).hexdigest()
    if stamp.exists() and stamp.read_text() == recipe:
        return
    tree = directory / "tree"
    directory.mkdir(parents=True, exist_ok=True)
    if not (tree / "etc/apt/sources.list").exists() or (tree / "debootstrap").exists():
        shutil.rmtree(tree, ignore_errors=True)
        _run("debootstrap", "--variant=minbase", SUITE, tree, *filter(None, [mirror]))
    _write(tree, _BEFORE_PACKAGES)
    (tree / "usr/sbin/policy-rc.d").chmod(0o755)
    _run("cp", "--remove-destination", "/etc/resolv.conf", tree / "etc")
    _run_inside(tree, f"apt-get update; apt-get install -y {SERVER_PACKAGES} {README_PACKAGES}")
    if not (directory / "key").exists():
        _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", directory / "key")
    _write(tree, {"root/.ssh/authorized_keys": (directory / "key.pub").read_text()})
    _write(tree, _AFTER_PACKAGES | _network_files())
    _run_inside(tree, _CONFIGURE)
    for name in ("vmlinuz", "initrd", "root.img"):
        (directory / name).unlink(missing_ok=True)  # hosts that were kept have links to these
    _run("cp", tree / "boot/vmlinuz", tree / "boot/initrd", directory)
    _run("mke2fs", "-q", "-t", "ext4", "-d", tree, directory / "root.img", "12G")
    stamp.write_text(recipe)


def _network_files() -> dict[str, str]:
    return {
        f"etc/systemd/network/10-host{number}.network": (
            f"[Match]\nPermanentMACAddress={mac_of(number)}\n[Network]\n"
            f"Address={address_of(number)}/24\nGateway={ROUTER}\nDNS={ROUTER}\n"
            "LinkLocalAddressing=no\n"
        )
        for number in range(1, HOSTS_MAX + 1)
    }


def _write(tree: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).write_text(text)


def _run_inside(tree: Path, script: str) -> None:
    environment = ("DEBIAN_FRONTEND=noninteractive", "LC_ALL=C", "PATH=/usr/sbin:/usr/bin")
    enter = ("unshare", f"--mount-proc={tree}/proc", "chroot", tree, "/usr/bin/env", *environment)
    _run(*enter, "sh", "-ec", script)


def _run(*argv: str | Path) -> None:
    subprocess.run(argv, stdin=subprocess.DEVNULL, stdout=sys.stderr, check=True)
