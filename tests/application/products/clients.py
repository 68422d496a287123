"""Deploy each product, and use it through its own API from outside the cluster."""

import abc
import contextlib
import hashlib
import itertools
import os
import shutil
import struct
import subprocess
import zlib
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import requests

from tests.application.base_images import DJANGO, HERE, NGINX, POSTGRES, REDIS, import_image
from tests.application.products.images import GITEA, IMAGES, MARIADB, MEDIAWIKI
from tests.application.products.ledger import Kind
from tests.application.team import COMMAND_TIMEOUT_S, PRODUCTION_PORT, Team
from tests.e2e.harness import wait_for
from tests.faults.networked import Networked

USER = "admin1"
PASSWORD = "ledger-password"
REQUEST_TIMEOUT_S = 120  # on a busy machine, a push takes half a minute
REDIS_TIMEOUT_S = 5
FAILURES = (OSError, subprocess.SubprocessError)  # the errors of `requests` are OSErrors too

TEXT = Kind("text", has_file=False)
UPLOAD = Kind("upload")
PUSH = Kind("push", has_row=False)
REPOSITORY = Kind("repository", is_row_first=True)


def picture(key: str) -> bytes:
    """Return a PNG file whose pixels spell the key."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        checksum = struct.pack(">I", zlib.crc32(kind + data))
        return struct.pack(">I", len(data)) + kind + data + checksum

    header = chunk(b"IHDR", struct.pack(">IIBBBBB", len(key), 1, 8, 0, 0, 0, 0))
    pixels = chunk(b"IDAT", zlib.compress(b"\0" + key.encode()))
    return b"\x89PNG\r\n\x1a\n" + header + pixels + chunk(b"IEND", b"")


def load_images(cluster: Networked, names: Iterable[str]) -> None:
    """Give every host the images that it would pull."""
    places = itertools.product(sorted(set(names)), cluster.agents)
    with ThreadPoolExecutor(len(cluster.agents)) as pool:
        loads = [
            pool.submit(import_image, cluster.network.engine(agent.number), name, IMAGES)
            for name, agent in places
        ]
    for load in loads:
        load.result()
    cluster.network.flush()


class Product(abc.ABC):
    """A compose project that is checked out below `directory`, and one of its users."""

    project: str
    port: int
    images: tuple[str, ...]
    kinds = frozenset({TEXT, UPLOAD})
    parent = HERE / "products"
    run_arguments: tuple[str, ...] = ("compose.yaml",)
    has_postgres = False
    in_memory_s = 0  # how long an acknowledged write may take to reach the disk

    def __init__(self, cluster: Networked, directory: Path) -> None:
        checkout = shutil.copytree(self.parent / self.project, directory / self.project)
        self.team = Team(cluster, checkout)
        self._http = requests.Session()
        self._http.trust_env = False
        self._http.headers.update({"Connection": "close", "Host": f"{self.project}.example.com"})

    def deploy(self, max_loss: str = "", *options: str) -> str:
        """Run the project, with the line that protects it if `max_loss` is set. Return the output."""
        line = f"x-cube: {{max_loss: {max_loss}}}\n" if max_loss else ""
        original = (self.parent / self.project / "compose.yaml").read_text()
        (self.team.checkout / "compose.yaml").write_text(line + original)
        return self.team.cube("run", *options, *self.run_arguments)

    def set_up(self) -> None:
        """Do what the product needs after its first deploy."""
        self.wait_until_up()

    @abc.abstractmethod
    def write(self, key: str) -> Iterator[Kind]:
        """Make one write of each kind, and yield after each acknowledgement. May raise FAILURES.

        `key` consists of a capital letter and digits.
        """

    @abc.abstractmethod
    def rows(self) -> set[tuple[Kind, str]]:
        """Return the kind and key of each write that the database has."""

    @abc.abstractmethod
    def has_file(self, kind: Kind, key: str) -> bool:
        """Return True if the write's file is served intact. Call rows() first."""

    def is_on_disk(self, volumes: Path, kind: Kind, key: str) -> bool:
        """Return True if the write's file is intact in the volumes of a host that is off."""
        wanted = picture(key)
        files = (path for path in volumes.glob(f"{self.project}_*/_data/**/*") if path.is_file())
        sized = (path for path in files if path.stat().st_size == len(wanted))
        return any(path.read_bytes() == wanted for path in sized)

    @abc.abstractmethod
    def check_integrity(self) -> None:
        """Run the database's own check, and any other that the product has."""

    @abc.abstractmethod
    def ping(self) -> None:
        """Raise one of FAILURES unless the product can read its database."""

    def wait_until_up(self) -> None:
        def is_up() -> bool:
            try:
                self.ping()
            except FAILURES:
                return False
            return True

        wait_for(f"{self.project} responds", is_up, COMMAND_TIMEOUT_S)

    @property
    def address(self) -> str:
        return self.team.cluster.network.address(self.team.request_host)

    def request(self, method: str, path: str, **options: Any) -> requests.Response:
        url = f"http://{self.address}:{self.port}{path}"
        with self.team.cluster.network.outside():
            return self._http.request(
                method, url, timeout=REQUEST_TIMEOUT_S, allow_redirects=False, **options
            )

    def call(self, method: str, path: str, **options: Any) -> Any:
        """Return the JSON response to a request, or raise OSError."""
        response = self.request(method, path, **options)
        if not response.ok:
            raise OSError(f"{method} {path}: {response.status_code} {response.text:.300}")
        return response.json()

    def shell(self, service: str, script: str) -> str:
        """Run a script in a service's container, check that it succeeds, and return its output."""
        return self.team.cube("exec", f"{self.project}/{service}", "--", "sh", "-ec", script)

    def _check_postgres(self) -> None:
        name = self.project
        self.shell("db", f"pg_amcheck -U {name} --install-missing --heapallindexed {name}")


class MediaWiki(Product):
    """MediaWiki with MariaDB, in named volumes, and with its settings in a mounted file."""

    project = "wiki"
    port = 8090
    images = (MARIADB, MEDIAWIKI)
    _token = ""

    def set_up(self) -> None:
        self.shell("sql", "until mariadb -e 'use wiki' 2>/dev/null; do sleep 0.5; done")
        # The installer refuses to run if it finds the settings.
        self.shell(
            "web",
            "MW_CONFIG_FILE=/tmp/LocalSettings.php php maintenance/install.php --confpath /tmp"
            f" --dbserver sql --dbname wiki --dbuser wiki --dbpass secret --pass {PASSWORD}"
            f" Wiki {USER}",
        )
        self.wait_until_up()

    def api(self, action: str, files: dict[str, bytes] | None = None, **fields: str) -> Any:
        fields |= {"action": action, "format": "json", "formatversion": "2"}
        answer = self.call("POST", "/api.php", data=fields, files=files)
        if "error" in answer:
            self._token = ""  # sessions end with their container
            raise OSError(answer["error"])
        return answer

    def ping(self) -> None:
        self.api("query", list="allpages")

    def _log_in(self) -> None:
        self._http.cookies.clear()
        token = self.api("query", meta="tokens", type="login")["query"]["tokens"]["logintoken"]
        answer = self.api("login", lgname=USER, lgpassword=PASSWORD, lgtoken=token)
        if answer["login"]["result"] != "Success":
            raise OSError(answer)
        self._token = self.api("query", meta="tokens")["query"]["tokens"]["csrftoken"]

    def write(self, key: str) -> Iterator[Kind]:
        if not self._token:
            self._log_in()
        self.api("edit", title=key, text=key, token=self._token)
        yield TEXT
        files = {"file": picture(key)}
        self.api("upload", files, filename=f"{key}.png", ignorewarnings="1", token=self._token)
        yield UPLOAD

    def _list(self, name: str, **fields: str) -> Iterator[Any]:
        while True:
            answer = self.api("query", None, list=name, **fields)
            yield from answer["query"][name]
            if "continue" not in answer:
                return
            fields |= answer["continue"]

    def rows(self) -> set[tuple[Kind, str]]:
        pages = {(TEXT, page["title"]) for page in self._list("allpages", aplimit="max")}
        images = self._list("allimages", ailimit="max", aiprop="")
        return pages | {(UPLOAD, image["name"].removesuffix(".png")) for image in images}

    def has_file(self, kind: Kind, key: str) -> bool:
        digest = hashlib.md5(f"{key}.png".encode()).hexdigest()
        path = f"/images/{digest[0]}/{digest[:2]}/{key}.png"
        return self.request("GET", path).content == picture(key)

    def check_integrity(self) -> None:
        report = self.shell("sql", "mariadb-check --extended wiki").splitlines()
        # After any crash, MyISAM warns that the search index was not closed.
        verdicts = [line for line in report if " " in line and not line.startswith("warning")]
        assert verdicts and all(line.endswith(" OK") for line in verdicts), report


class Gitea(Product):
    """Gitea with PostgreSQL, both in directories of the project."""

    project = "forge"
    port = 3000
    ssh_port = 222
    images: tuple[str, ...] = (GITEA, POSTGRES)
    kinds = frozenset({TEXT, UPLOAD, PUSH, REPOSITORY})
    has_postgres = True
    _ISSUES = f"/api/v1/repos/{USER}/main/issues"

    def __init__(self, cluster: Networked, directory: Path) -> None:
        super().__init__(cluster, directory)
        self._clone = directory / f"{self.project}-clone"
        self._attachments: dict[str, str] = {}
        self._branches: list[str] = []

    def set_up(self) -> None:
        self.wait_until_up()
        self.shell(
            "gitea",
            f"gosu git gitea admin user create --admin --username {USER} --password {PASSWORD}"
            " --email admin@example.com --must-change-password=false",
        )
        wanted = {"name": "ledger", "scopes": ["all"]}
        token = self.call(
            "POST", f"/api/v1/users/{USER}/tokens", json=wanted, auth=(USER, PASSWORD)
        )
        self._http.headers["Authorization"] = f"token {token['sha1']}"
        self._clone.mkdir()
        keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key"]
        subprocess.run(keygen, cwd=self._clone, check=True)
        key = (self._clone / "key.pub").read_text()
        self.call("POST", "/api/v1/user/keys", json={"title": "ledger", "key": key})
        self.call("POST", "/api/v1/user/repos", json={"name": "main"})
        self._git("init")
        self._push("main")

    def ping(self) -> None:
        self.call("GET", "/api/healthz")

    @property
    def _remote(self) -> str:
        return f"ssh://git@{self.address}:{self.ssh_port}/{USER}/main.git"

    def _git(self, *arguments: str) -> str:
        ssh = (
            "ssh -F none -i key -oBatchMode=yes -oStrictHostKeyChecking=no -oLogLevel=error"
            " -oUserKnownHostsFile=/dev/null"
            " -oKexAlgorithms=curve25519-sha256"  # the default takes far more CPU time
        )
        with self.team.cluster.network.outside():
            done = subprocess.run(
                ["git", "-c", f"user.name={USER}", "-c", "user.email=a@example.com", *arguments],
                cwd=self._clone,
                env=os.environ | {"GIT_SSH_COMMAND": ssh, "GIT_CONFIG_GLOBAL": os.devnull},
                capture_output=True,
                text=True,
                timeout=REQUEST_TIMEOUT_S,
                check=False,
            )
        if done.returncode:
            raise OSError(done.stderr)
        return done.stdout

    def _push(self, branch: str) -> None:
        # With a shared history, the next push would send the lost objects again.
        self._git("switch", "--orphan", branch)
        self._git("commit", "--allow-empty", "--message", branch)
        self._git("push", self._remote, branch)

    def write(self, key: str) -> Iterator[Kind]:
        number = self.call("POST", self._ISSUES, json={"title": key})["number"]
        yield TEXT
        files = {"attachment": (f"{key}.png", picture(key))}
        attachment = self.call("POST", f"{self._ISSUES}/{number}/assets", files=files)
        self._attachments[key] = attachment["uuid"]
        yield UPLOAD
        self._push(key)
        yield PUSH
        repository = {"name": key, "auto_init": True, "readme": "Default"}
        self.call("POST", "/api/v1/user/repos", json=repository)
        yield REPOSITORY

    def _list(self, path: str) -> Iterator[Any]:
        for page in itertools.count(1):
            if not (items := self.call("GET", f"{path}?limit=50&page={page}")):
                return
            yield from items

    def rows(self) -> set[tuple[Kind, str]]:
        self._branches = self._git("ls-remote", self._remote).split()
        issues = list(self._list(self._ISSUES))
        return {
            *((TEXT, issue["title"]) for issue in issues),
            *((UPLOAD, issue["title"]) for issue in issues if issue["assets"]),
            *((REPOSITORY, item["name"]) for item in self._list("/api/v1/user/repos")),
        }

    def has_file(self, kind: Kind, key: str) -> bool:
        if kind is PUSH:
            return f"refs/heads/{key}" in self._branches
        if kind is REPOSITORY:
            readme = self.request("GET", f"/api/v1/repos/{USER}/{key}/raw/README.md")
            return readme.text.startswith(f"# {key}\n")
        return self.request("GET", f"/attachments/{self._attachments[key]}").content == picture(key)

    def is_on_disk(self, volumes: Path, kind: Kind, key: str) -> bool:
        """Count a branch as intact only if its whole repository is."""
        if kind is UPLOAD:
            return super().is_on_disk(volumes, kind, key)
        name, branch = ("main", key) if kind is PUSH else (key.lower(), "HEAD")
        pattern = f"{self.project}_*/_data/git/repositories/{USER}/{name}.git"
        for repository in volumes.glob(pattern):
            with contextlib.suppress(OSError):
                self._git(f"--git-dir={repository}", "fsck")
                self._git(f"--git-dir={repository}", "rev-list", "--objects", branch, "--")
                return True
        return False

    def check_integrity(self) -> None:
        # A directory without objects is what a crash leaves of `git init`.
        self.shell(
            "gitea",
            f"for objects in /data/git/repositories/{USER}/*/objects; do"
            " gosu git git -C $objects/.. fsck --no-dangling; done",
        )
        if self.has_postgres:
            self._check_postgres()
        else:
            sqlite = "gosu git sqlite3 -cmd '.timeout 60000' /data/gitea/gitea.db"
            assert self.shell("gitea", f"{sqlite} 'pragma integrity_check'").split() == ["ok"]


class GiteaWithSqlite(Gitea):
    project = "lite"
    port = 3001
    ssh_port = 223
    images = (GITEA,)
    has_postgres = False


class Django(Product):
    """The application of the other tests in this folder, with two replicas and a migration step."""

    project = "notes"
    port = PRODUCTION_PORT
    images = (DJANGO, NGINX, POSTGRES, REDIS)
    parent = HERE
    run_arguments = ("--build", "-f", "compose.yaml", "-f", "compose.cube.yaml")
    has_postgres = True

    def ping(self) -> None:
        self.call("GET", "/notes")

    def write(self, key: str) -> Iterator[Kind]:
        self.call("POST", f"/notes/{key}")
        yield TEXT
        self.call("POST", f"/uploads/{key}", data=picture(key))
        yield UPLOAD

    def rows(self) -> set[tuple[Kind, str]]:
        notes = {(TEXT, key) for key in self.call("GET", "/notes")}
        return notes | {(UPLOAD, key) for key in self.call("GET", "/uploads")}

    def has_file(self, kind: Kind, key: str) -> bool:
        return self.request("GET", f"/media/uploads/{key}").content == picture(key)

    def check_integrity(self) -> None:
        self._check_postgres()


class Queue(Product):
    """A stock Redis with a password, whose data is in its image's own volume."""

    project = "queue"
    port = 6380
    images = (REDIS,)
    kinds = frozenset({TEXT})
    in_memory_s = 22

    def _send(self, *command: str) -> str:
        client = ["redis-cli", "-e", "-h", self.address, "-p", str(self.port), *command]
        env = os.environ | {"REDISCLI_AUTH": PASSWORD}
        with self.team.cluster.network.outside():
            return subprocess.check_output(
                client, env=env, text=True, stderr=subprocess.PIPE, timeout=REDIS_TIMEOUT_S
            )

    def ping(self) -> None:
        self._send("ping")

    def write(self, key: str) -> Iterator[Kind]:
        if not self._send("rpush", "jobs", key).strip().isdecimal():
            raise OSError("the job was not queued")
        yield TEXT

    def rows(self) -> set[tuple[Kind, str]]:
        return {(TEXT, key) for key in self._send("lrange", "jobs", "0", "-1").split()}

    def has_file(self, kind: Kind, key: str) -> bool:
        return False

    def check_integrity(self) -> None:
        """Wait until the server has saved by itself, so that the next cut cannot lose these jobs."""

        def has_saved() -> bool:
            return "rdb_changes_since_last_save:0" in self._send("info", "persistence")

        wait_for("Redis saves", has_saved, COMMAND_TIMEOUT_S)


PRODUCTS: dict[str, type[Product]] = {
    "gitea": Gitea,
    "mediawiki": MediaWiki,
    "django": Django,
    "sqlite": GiteaWithSqlite,
    "redis": Queue,
}
