"""Build the file tree of a Debian server as a hosting company delivers it, without Docker or Python.

The server needs no internet: its apt uses a repository inside the tree, which offers the packages
that `cube host add` installs. Requires root and mmdebstrap.

Debian 12's packages are given the engine and the image store that the other tests use.
"""

import fcntl
import hashlib
import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.programs import CURRENT_ENGINE, ENGINE_CHOICE, ENGINE_CONFIG

CACHE = Path.home() / ".cache/cube-tests"
INSTALLED = "systemd-sysv dbus procps openssh-server sudo curl ca-certificates"
OFFERED = "docker.io wireguard-tools wireguard-go nftables iptables iproute2 conntrack rsync"
SUDO_USER, PLAIN_USER = "ubuntu", "guest"  # only the first may use sudo, without a password
REPOSITORY = "srv/packages"
_FILES = {
    "etc/apt/sources.list": f"deb [trusted=yes] file:/{REPOSITORY} ./\n",
    "etc/hosts": "127.0.0.1 localhost\n",
    "etc/resolv.conf": "",
    "etc/sudoers.d/cloud": f"{SUDO_USER} ALL=(ALL) NOPASSWD:ALL\n",
}


def configured_mirror() -> str:
    """Return the Debian mirror that this machine's apt uses, or "" if it uses none."""
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    if not shutil.which(query[0]):
        return ""
    listed = subprocess.run(query, capture_output=True, text=True, check=False).stdout
    return next(iter(listed.split()), "")


def server_tree(
    suite: str = "bookworm", installed: str = "", offered: str = "", mirror: str = ""
) -> Path:
    """Return the cached tree of a server, which must not be changed.

    `installed` and `offered` name further packages. Root and the two users accept the SSH key
    `key`, which is beside the tree.
    """
    replaces_engine = suite == "bookworm" and not ENGINE_CHOICE
    recipe = Path(__file__).read_bytes() + f"{installed},{offered},{replaces_engine}".encode()
    cache = CACHE / f"server-{suite}-{hashlib.sha256(recipe).hexdigest()[:12]}"
    cache.mkdir(parents=True, exist_ok=True)
    tree, new = cache / "tree", cache / "new"
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not tree.exists():
            _run("rm", "-rf", "--one-file-system", new)
            _unpack(new, suite, installed, offered, mirror or configured_mirror())
            _index(new / REPOSITORY, replaces_engine=replaces_engine)
            _configure(new, cache / "key")
            new.rename(tree)
    return tree


def make_key(path: Path) -> str:
    """Write a new SSH key to `path`, and return its public half."""
    path.unlink(missing_ok=True)
    _run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "", "-f", path)
    return Path(f"{path}.pub").read_text()


def write_files(tree: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).unlink(missing_ok=True)  # it may be a link to a file outside the tree
        (tree / name).write_text(text)


def _unpack(tree: Path, suite: str, installed: str, offered: str, mirror: str) -> None:
    download = (
        f'mkdir -p "$1/{REPOSITORY}/partial" && APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get -qq '
        f'install --download-only -oDir::Cache::archives="$1/{REPOSITORY}" {OFFERED} {offered}'
    )
    unused = [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "man", "locale")]
    _run(
        "mmdebstrap", "--variant=minbase", f"--include={INSTALLED} {installed}".strip(),
        "--dpkgopt=force-unsafe-io", *unused, f"--customize-hook={download}",
        suite, tree, *filter(None, [mirror]),
    )  # fmt: skip


def _index(repository: Path, *, replaces_engine: bool) -> None:
    """Write the repository's index, and decompress its packages so that they install quickly."""
    entries = []
    for package in sorted(repository.glob("*.deb")):
        plain = repository / f"{package.name.partition('_')[0]}.deb"
        with tempfile.TemporaryDirectory() as directory:
            _run("dpkg-deb", "--raw-extract", package, f"{directory}/files")
            if replaces_engine:
                _replace_engine(Path(directory, "files"))
            _run("dpkg-deb", "-Znone", "--build", f"{directory}/files", plain)
            control = Path(directory, "files/DEBIAN/control").read_text().strip()
        package.unlink()
        digest, size = hashlib.sha256(plain.read_bytes()).hexdigest(), plain.stat().st_size
        entries.append(f"{control}\nFilename: ./{plain.name}\nSize: {size}\nSHA256: {digest}\n")
    (repository / "Packages").write_text("\n".join(entries))


def _replace_engine(package: Path) -> None:
    for program in package.glob("usr/*bin/*"):
        if (CURRENT_ENGINE / program.name).exists():
            shutil.copy(CURRENT_ENGINE / program.name, program)
    if (package / "usr/sbin/dockerd").exists():
        write_files(package, {"etc/docker/daemon.json": json.dumps(ENGINE_CONFIG)})


def _configure(tree: Path, key: Path) -> None:
    for user in (SUDO_USER, PLAIN_USER):
        _run("chroot", tree, "/usr/sbin/useradd", "--create-home", "--shell=/bin/bash", user)
    homes, public = ("root", f"home/{SUDO_USER}", f"home/{PLAIN_USER}"), make_key(key)
    write_files(tree, _FILES | {f"{home}/.ssh/authorized_keys": public for home in homes})


def _run(*argv: str | Path) -> None:
    subprocess.run(argv, stdin=subprocess.DEVNULL, stdout=sys.stderr, check=True, umask=0o022)


if __name__ == "__main__":  # .ci/install fills the cache, so that no test has to wait for it
    server_tree()
