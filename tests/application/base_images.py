"""Build the test application's base images from Debian packages and PyPI, without a registry.

Each image has the same user, volume, entrypoint and stop signal as the official image of that name.
Packages are only unpacked, which takes seconds. The images are cached in ~/.cache/cube-tests.
"""

import fcntl
import hashlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from cube.model.network.ingress import PROXY_IMAGE
from tests.support.programs import find_program

HERE = Path(__file__).parent
REQUIREMENTS = HERE / "notes" / "app" / "requirements.txt"
ENTRYPOINT = HERE / "postgres-entrypoint"
COMMON = ("dash", "coreutils", "libc-bin")
# Dependencies that are needed only by installation scripts or by PostgreSQL's JIT compiler.
UNUSED = re.compile(
    r"(libllvm|libz3|perl|libperl|locales|dpkg|debconf|postgresql-(client-)?common)"
)
ENVIRONMENT = ("PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG=C.UTF-8")
CREATED = "2026-01-01T00:00:00Z"
ACCOUNTS = {"root": 0, "www-data": 33, "mysql": 997, "redis": 998, "postgres": 999}


@dataclass(frozen=True)
class BaseImage:
    packages: tuple[str, ...]
    config: dict[str, Any] = field(default_factory=dict)  # as in the OCI image specification
    setup: str = ""  # a bash script, which runs on this machine in the image's root directory


POSTGRES, REDIS, NGINX, DJANGO = "base/postgres:15", "base/redis:7", "base/nginx:1", "base/django:5"
MARIADB, SQLITE, CADDY = "base/mariadb:10", "base/sqlite:3", PROXY_IMAGE
IMAGES = {
    POSTGRES: BaseImage(
        ("postgresql", "gosu", "bash"),
        {
            "Env": [*ENVIRONMENT, "PGDATA=/var/lib/postgresql/data"],
            "Volumes": {"/var/lib/postgresql/data": {}},
            "StopSignal": "SIGINT",
            "Entrypoint": ["postgres-entrypoint"],
            "Cmd": ["postgres"],
        },
    ),
    REDIS: BaseImage(
        ("redis-server", "gosu"),
        {
            "Volumes": {"/data": {}},
            "WorkingDir": "/data",
            "Cmd": [
                "sh",
                "-c",
                "chown redis . && exec gosu redis redis-server --protected-mode no",
            ],
        },
    ),
    NGINX: BaseImage(("nginx",), {"StopSignal": "SIGQUIT", "Cmd": ["nginx", "-g", "daemon off;"]}),
    DJANGO: BaseImage(("python3", "curl", "passwd", "tzdata")),
    MARIADB: BaseImage(("mariadb-server-core", "mariadb-client-core", "sed", "grep")),
    SQLITE: BaseImage(("sqlite3",)),
    CADDY: BaseImage((), setup=f"cp {find_program('caddy')} usr/local/bin"),
}


def import_image(engine: str, name: str, images: dict[str, BaseImage] = IMAGES) -> None:
    """Import one of the images into a Docker engine.

    The first call on a machine downloads the packages.
    """
    _run("docker", "--host", engine, "load", "--input", _cached(name, images[name]))


def _cached(name: str, image: BaseImage) -> Path:
    recipe = b"".join(path.read_bytes() for path in (Path(__file__), REQUIREMENTS, ENTRYPOINT))
    cache = Path.home() / ".cache" / "cube-tests" / hashlib.sha256(recipe).hexdigest()[:12]
    digest = hashlib.sha256(repr(image).encode()).hexdigest()[:12]
    archive = cache / f"{name.replace('/', '-').replace(':', '-')}-{digest}.tar"
    if archive.exists():
        return archive
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock, tempfile.TemporaryDirectory() as work:
        # Parallel tests share the cache, and concurrent runs of apt corrupt its package lists.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not archive.exists():
            tree = Path(work, "tree")
            _unpack(image.packages, Path(work), tree, cache / "lists")
            _configure(name, tree)
            _run("bash", "-euc", image.setup, cwd=tree)
            _pack(name, image.config, tree, Path(f"{archive}.new"))
            Path(f"{archive}.new").rename(archive)
    return archive


def _pack(name: str, config: dict[str, Any], tree: Path, archive: Path) -> None:
    """Write the image as `docker save` would. Like a pulled image, it has one digest on all hosts."""
    work = tree.parent
    _run("tar", "-cf", work / "layer.tar", "-C", tree, ".")
    with (work / "layer.tar").open("rb") as layer:
        digest = hashlib.file_digest(layer, "sha256").hexdigest()
    image = {
        "architecture": _run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "created": CREATED,
        "config": {"Env": ENVIRONMENT} | config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        "history": [{"created": CREATED}],
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    (work / "config.json").write_text(json.dumps(image))
    (work / "manifest.json").write_text(json.dumps(manifest))
    _run("tar", "-cf", archive, "-C", work, "manifest.json", "config.json", "layer.tar")


def _unpack(packages: tuple[str, ...], work: Path, tree: Path, lists: Path) -> None:
    """Unpack packages and their dependencies, without touching this machine's package database."""
    apt = ["apt-get", "-qq", f"-oDir::State::lists={lists}", f"-oDir::Cache={work}"]
    apt += ["-oDir::State::status=/dev/null", "-oDebug::NoLocking=1"]
    if not any(lists.glob("*Packages*")):
        (lists / "partial").mkdir(parents=True, exist_ok=True)
        _run(*apt, "update")
    plan = _run(*apt, "install", "--simulate", "--no-install-recommends", *COMMON, *packages)
    wanted = [name for name in re.findall(r"^Inst (\S+)", plan, re.M) if not UNUSED.match(name)]
    _run(*apt, "download", *wanted, cwd=work)
    for package in sorted(work.glob("*.deb")):
        _run("dpkg-deb", "--extract", package, tree)
    for unused in ("doc", "man", "locale", "info", "zoneinfo/right"):
        shutil.rmtree(tree / "usr" / "share" / unused, ignore_errors=True)
    for encodings in tree.glob("usr/lib/*/gconv"):
        shutil.rmtree(encodings)


def _configure(name: str, tree: Path) -> None:
    """Configure the file tree as the packages' install scripts and the official Dockerfile would."""
    for directory in ("tmp", "run", "run/postgresql", "var/log/nginx", "var/lib/nginx"):
        (tree / directory).mkdir(parents=True, exist_ok=True)
        (tree / directory).chmod(0o1777)
    shutil.rmtree(tree / "var" / "run", ignore_errors=True)
    (tree / "var" / "run").symlink_to("../run")
    programs = tree / "usr" / "local" / "bin"
    programs.mkdir(parents=True, exist_ok=True)
    passwd = "".join(f"{user}:x:{id_}:{id_}::/:/bin/sh\n" for user, id_ in ACCOUNTS.items())
    (tree / "etc" / "passwd").write_text(passwd)
    (tree / "etc" / "group").write_text(
        "".join(f"{user}:x:{id_}:\n" for user, id_ in ACCOUNTS.items())
    )
    if name == POSTGRES:
        shutil.copy(ENTRYPOINT, programs)
        for program in tree.glob("usr/lib/postgresql/*/bin/*"):
            (programs / program.name).symlink_to(Path("/", program.relative_to(tree)))
        for bitcode in tree.glob("usr/lib/postgresql/*/lib/bitcode"):
            shutil.rmtree(bitcode)
    elif name == NGINX:
        settings = tree / "etc" / "nginx" / "nginx.conf"
        settings.write_text(settings.read_text().replace("processes auto", "processes 1"))
        (tree / "var/log/nginx/access.log").symlink_to("/dev/stdout")
        (tree / "var/log/nginx/error.log").symlink_to("/dev/stderr")
    elif name == DJANGO:
        python = (tree / "usr" / "bin" / "python3").readlink().name
        target = tree / "usr" / "local" / "lib" / python / "dist-packages"
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--only-binary=:all:"]
        version = python.removeprefix("python")
        _run(*pip, f"--python-version={version}", f"--target={target}", "-r", REQUIREMENTS)
        for translations in list(target.glob("django/contrib/**/locale")):
            shutil.rmtree(translations)
        libraries = (f"/usr/lib/{python}", f"/usr/local/lib/{python}")
        _run("chroot", tree, "/usr/bin/python3", "-m", "compileall", "-q", *libraries)


def _run(*command: str | Path, cwd: Path | None = None) -> str:
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


if __name__ == "__main__":  # .ci/install fills the cache, so that no test has to wait for it
    for tag in (POSTGRES, REDIS, NGINX, DJANGO, CADDY):
        _cached(tag, IMAGES[tag])
