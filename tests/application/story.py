"""The reader of docs/getting-started/three-hosts.md, with an application, hosts and a domain.

Only addresses and outside services differ from the page: BIND is the DNS provider, Pebble is Let's
Encrypt, a webhook is the phone, rclone serves the bucket, and the public images are built from
Debian's packages.
"""

import contextlib
import itertools
import ssl
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import yaml

from tests.application.base_images import CADDY, DJANGO, NGINX, POSTGRES, import_image
from tests.contract.private_engine import private_engine
from tests.documented.pages import ROOT, read_page
from tests.documented.shell import Step, first_missing_line, steps_of
from tests.e2e.harness import wait_for
from tests.faults.networks import CLIENTS
from tests.faults.traffic.visitor import Visitor
from tests.support.hosts.debian_server import write_files
from tests.support.hosts.rented_hosts import OPEN_PORTS, Bed, rented_hosts
from tests.support.hosts.systemd_host import SystemdHost
from tests.support.programs import find_program
from tests.support.servers.bind import Bind
from tests.support.servers.pebble import Pebble
from tests.support.servers.receivers import Inbox, webhook
from tests.support.servers.s3 import CREDENTIALS, S3Server, s3_server

PAGE = read_page(ROOT / "docs/getting-started/three-hosts.md")
# test_examples_run.py cannot run these, so the page marks them as not run.
_BLOCKS = tuple(block._replace(not_run="") for block in PAGE.blocks)
STEPS = {step.typed[0]: step for step in steps_of(PAGE._replace(blocks=_BLOCKS))}
WAIT_S = 180.0
COMPOSE = find_program("docker-compose")
ZONE, SITE = "example.com", "notes.example.com"
DOCKERFILE = f"""FROM {DJANGO}
COPY app.py .
CMD ["python3", "-m", "gunicorn", "--bind", ":8000", "--threads", "8", "app"]
"""
# POST /KEY stores a file and then a note. GET / lists the notes. Like most applications, it does not
# flush the file, unless the key begins with `synced`.
APPLICATION = """
import os
from psycopg_pool import ConnectionPool

pool = ConnectionPool(os.environ["DATABASE_URL"], timeout=5, check=ConnectionPool.check_connection)

def application(request, respond):
    with pool.connection() as db:
        if request["REQUEST_METHOD"] == "POST":
            with open("/uploads" + request["PATH_INFO"], "w") as upload:
                upload.write("attachment")
                if request["PATH_INFO"].startswith("/synced"):
                    upload.flush()
                    os.fsync(upload.fileno())
            db.execute("insert into notes values (%s)", [request["PATH_INFO"][1:]])
            keys = []
        else:
            keys = db.execute("select key from notes").fetchall()
    respond("200 OK", [])
    return [f"{key}\\n".encode() for key, in keys]
"""
NGINX_SITE = """
server {
    listen 80;
    location /.well-known/acme-challenge/ { return 200 "challenge from $remote_addr"; }
}
server {
    listen 443 ssl;
    ssl_certificate /site.pem;
    ssl_certificate_key /site.pem;
    location / { proxy_pass http://web:8000; }
}
"""


@dataclass
class Reader:
    """A user who types the page's commands, with `own_values` in place of its examples."""

    bed: Bed
    project: Path
    name_server: Bind
    phone: Inbox
    browser_tls: ssl.SSLContext
    own_values: dict[str, str]
    bucket: S3Server
    seen: list[str] = field(default_factory=list)  # the output of each command that succeeded

    def run(self, line: str) -> str:
        """Run a line in the project's directory, check that it succeeds, and return its output."""
        done = self.bed.laptop.shell(line, self.project)
        assert done.returncode == 0, done.stdout
        self.seen.append(done.stdout)
        return done.stdout

    def follow(self, step: Step) -> str:
        """Run one of the page's commands until it prints what the page shows, and return that."""
        line = "\n".join(step.typed)
        for example, value in self.own_values.items():
            line = line.replace(example, value)
        if not (shown := step.shown):
            return self.run(line)

        def output_as_shown() -> str:
            done = self.bed.laptop.shell(line, self.project)
            return "" if done.returncode or first_missing_line(shown, done.stdout) else done.stdout

        self.seen.append(wait_for(f"`{line}` prints {shown}", output_as_shown, WAIT_S))
        return self.seen[-1]

    def visitor(self, address: str = "") -> Visitor:
        """Return a new visitor, who prefers `address` for as long as the site's name leads to it."""
        server, tls = self.name_server.address, self.browser_tls
        return Visitor(self.bed.network, SITE, name_server=server, address=address, tls=tls)


@contextlib.contextmanager
def new_reader(directory: Path, hosts: int = 3) -> Iterator[Reader]:
    """Yield a reader with empty hosts, whose site's name leads to the old machine."""
    with contextlib.ExitStack() as stack:
        bed = stack.enter_context(rented_hosts(hosts, has_disks=True))
        for number, host in enumerate(bed.hosts, 1):
            bed.network.forward(number, OPEN_PORTS)
            host.path("/etc/resolv.conf").write_text(f"nameserver {CLIENTS}\n")
        outside = bed.network.outside
        bind = Bind(directory, CLIENTS, 53, zone=ZONE, records=f"notes A {CLIENTS}", where=outside)
        stack.callback(bind.close)
        with outside():
            phone = stack.enter_context(webhook(CLIENTS))
            bucket = stack.enter_context(s3_server(directory, CLIENTS))
            authority = Pebble(directory, CLIENTS, 80, CLIENTS, resolver=f"{CLIENTS}:53")
            stack.callback(authority.close)
            tls = ssl.create_default_context(cadata=authority.root())
            engine = stack.enter_context(private_engine("--net", "stock"))
        for image in (DJANGO, POSTGRES):
            import_image(engine.host, image)
        bed.laptop.environment |= {"DOCKER_HOST": engine.host, "DOCKER_BUILDKIT": "0"}
        plugins = bed.laptop.home / ".docker/cli-plugins"
        plugins.mkdir(parents=True)
        (plugins / "docker-compose").symlink_to(str(COMPOSE))

        [compose_file] = [block.text for block in PAGE.blocks if block.file == "compose.yaml"]
        files = {
            "notes/compose.yaml": compose_file.replace("postgres:17", POSTGRES),
            "notes/.env": "DB_PASSWORD=correct-horse\n",
            "notes/Dockerfile": DOCKERFILE,
            "notes/app.py": APPLICATION,
            "dns.txt": bind.credentials,
            "credentials.env": CREDENTIALS,
            "acme.pem": authority.ca_pem,
        }
        write_files(bed.laptop.home, files)
        own_values = {
            "203.0.113.": "10.99.0.",
            "digitalocean": f"rfc2136 ingress_acme={authority.url} ingress_acme_ca=../acme.pem",
            "s3:https://s3.example.com/bucket": bucket.address(),
            "ntfys://ntfy.sh": f"json://{CLIENTS}:{phone.port}",
        }
        yield Reader(bed, bed.laptop.home / "notes", bind, phone, tls, own_values, bucket)


def load_public_images(
    hosts: Sequence[SystemdHost], images: Sequence[str] = (POSTGRES, CADDY)
) -> None:
    """Give each host the images that it would pull from Docker Hub."""
    engines = [f"unix://{host.path('/run/docker.sock')}" for host in hosts]
    with ThreadPoolExecutor() as pool:
        for image in images:
            list(pool.map(import_image, engines, itertools.repeat(image)))
    for host in hosts:
        host.run("sync", "--file-system", "/var/lib/docker")  # no host could fetch them again


def keep_own_proxy(reader: Reader) -> None:
    """Put the page's nginx in front of the application, with a certificate of the reader's own."""
    [proxy] = [block.text for block in PAGE.blocks if "proxy:" in block.text]
    compose_file = reader.project / "compose.yaml"
    project = yaml.safe_load(compose_file.read_text())
    del project["services"]["web"]["x-cube"]
    project["services"] |= yaml.safe_load(proxy)["services"]
    project["services"]["proxy"]["depends_on"] = ["web"]
    compose_file.write_text(yaml.safe_dump(project))
    dockerfile = f"FROM {NGINX}\nCOPY site.conf /etc/nginx/sites-enabled/default\nCOPY site.pem /\n"
    write_files(reader.project, {"proxy/Dockerfile": dockerfile, "proxy/site.conf": NGINX_SITE})
    reader.run(
        f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={SITE}"
        f" -addext subjectAltName=DNS:{SITE} -keyout - > proxy/site.pem"
    )
    reader.browser_tls = ssl.create_default_context(cafile=reader.project / "proxy/site.pem")
    import_image(reader.bed.laptop.environment["DOCKER_HOST"], NGINX)
