"""Build the disk, kernel and initial RAM disk of a Debian server with systemd, but no Docker."""

import hashlib
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.hosts.debian_server import server_tree, write_files

SUITE = "trixie"
SERVER_PACKAGES = (
    "linux-image-cloud-amd64 tiny-initramfs systemd-resolved libpam-systemd udev kmod apparmor "
    "busybox-static firewalld"
)
HOSTS_MAX = 3
ROUTER = "10.0.0.254"

_FILES = {
    "etc/machine-id": "",  # each host generates its own
    "etc/hosts": "127.0.0.1 localhost\n127.0.1.1 h1 h2 h3\n",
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
systemctl mask apt-daily.timer apt-daily-upgrade.timer fstrim.timer getty@tty1.service user@.service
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
"""


def address_of(number: int) -> str:
    return f"10.0.0.{number}"


def mac_of(number: int) -> str:
    return f"52:54:00:00:00:{number:02x}"


def build(directory: Path, mirror: str) -> None:
    """Write root.img, vmlinuz, initrd and the SSH key to `directory`, unless they are up to date."""
    base = server_tree(SUITE, SERVER_PACKAGES, "docker-cli", mirror)
    stamp = directory / "recipe"
    recipe = hashlib.sha256(Path(__file__).read_bytes() + bytes(base)).hexdigest()
    if stamp.exists() and stamp.read_text() == recipe:
        return
    shutil.rmtree(directory, ignore_errors=True)  # hosts that were kept have links to its files
    directory.mkdir(parents=True)
    tree = directory / "tree"
    _run("cp", "-a", base, base.with_name("key"), directory)
    write_files(tree, _FILES | _network_files())
    _run_inside(tree, _CONFIGURE)
    _run("cp", tree / "boot/vmlinuz", tree / "boot/initrd", directory)
    _run("cp", tree / "etc/ssh/ssh_host_ed25519_key.pub", directory / "host-key")
    _run("mke2fs", "-q", "-t", "ext4", "-d", tree, directory / "root.img", "12G")
    shutil.rmtree(tree)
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


def _run_inside(tree: Path, script: str) -> None:
    environment = ("LC_ALL=C", "PATH=/usr/sbin:/usr/bin")
    enter = ("unshare", f"--mount-proc={tree}/proc", "chroot", tree, "/usr/bin/env", *environment)
    _run(*enter, "sh", "-ec", script)


def _run(*argv: str | Path) -> None:
    subprocess.run(argv, stdin=subprocess.DEVNULL, stdout=sys.stderr, check=True)
