"""Tests that a secret's value is visible only to the task that uses it.

The secrets are given distinctive marker values (canaries). All of Cube's files, responses, logs and
output are then searched for those values.
"""

import base64
import contextlib
import hashlib
import json
import os
import re
import subprocess
import sys
import tarfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.api.call import Kind
from cube.api.routes import ROUTES
from cube.drivers.task_files import ROOTS
from tests.e2e.harness import ROOT, Node, TestCluster, wait_for
from tests.support.projects.names_on_one_engine import form_cluster

pytestmark = pytest.mark.e2e

CANARIES = {name: f"canary-{name}-{os.urandom(12).hex()}" for name in ("one", "two", "env", "lost")}
TASK = 'cat "$CUBE_SECRETS_DIR/db" | sha256sum; printf %s "$P" | sha256sum; exec sleep 1000'
NEEDLES = {
    form
    for value in CANARIES.values()
    for form in (
        value.encode(), value.encode().hex().encode(), base64.b64encode(value.encode())[:24],
    )
}  # fmt: skip


def found_in(data: bytes) -> list[bytes]:
    return [needle for needle in NEEDLES if needle in data]


def hash_of(name: str) -> str:
    return hashlib.sha256(CANARIES[name].encode()).hexdigest()


def send(node: Node, method: str, path: str, data: bytes, content_type: str) -> bytes:
    """Send a request and return the response body, regardless of the status code."""
    request = urllib.request.Request(
        f"http://{node.address}{path}", data, {"Content-Type": content_type}, method=method
    )
    try:
        with urllib.request.urlopen(request, timeout=15) as answer:
            return bytes(answer.read())
    except urllib.error.HTTPError as error:
        return error.read()


def set_secret(node: Node, name: str, value: str) -> bytes:
    path = f"/v1/secrets/{name}"
    return send(node, "PUT", path, CANARIES[value].encode(), "application/octet-stream")


def job(name: str = "app", **group: object) -> dict[str, object]:
    base = {
        "driver": "process", "command": ["sh", "-c", TASK], "count": 2,
        "env": {"P": {"secret": "env"}}, "mounts": [{"type": "secret", "source": "db"}],
        "update": {"min_healthy": "0s"}, "restart": {"attempts": 0},
    }  # fmt: skip
    return {"name": name, "type": "service", "groups": {"g": {**base, **group}}}


def all_outputs(cluster: TestCluster) -> Iterator[tuple[str, bytes]]:
    """Yield the response of each non-streaming GET route on every node, and the CLI's output."""
    node = cluster.nodes[0]
    names = {
        "job": "app", "task": "app.g.0", "node": "n1", "deployment": "app", "service": "app.g.x",
        "name": "db", "path": "index.html", "token": "no-challenge",
        "reference": "1", "digest": f"sha256:{'a' * 64}", "upload": "none", "image": "none",
        "volume": "none", "operation": "none", "copy": "none",
    }  # fmt: skip
    paths = [
        re.sub(r"{(\w+)[^}]*}", lambda found: names[found[1]], route.path)
        for route in ROUTES
        if route.method == "GET" and not (route.kind is Kind.STREAM or route.kind is Kind.PEER)
    ]
    assert "/v1/secrets/db" in paths
    for each in cluster.nodes:
        for path in [*paths, "/v1/tasks/app.g.0/logs"]:
            yield path, send(each, "GET", path, b"", "text/plain")
    for command in (
        "secret ls",
        "secret show db",
        "job show app",
        "job versions app",
        "task show app.g.0",
        "deployment show app",
        "why app",
        "logs app",
        "logs app --failed",
    ):
        yield command, cluster.cube(*command.split(), at=node).stdout.encode()


def test_secret_values_never_appear_in_files_responses_or_logs(
    cluster: TestCluster, tmp_path: Path
) -> None:
    cluster.environment |= {"CUBE_LOGS_LEVEL": "debug", "CUBE_RAFT_SNAPSHOT_EVERY": "100"}
    cluster.form(3)
    n1, n2, n3 = cluster.nodes
    command = [sys.executable, "-m", "cube", "--addr", n3.address, "events", "-f", "-o", "json"]
    with (tmp_path / "events.txt").open("wb") as file:
        events = subprocess.Popen(command, cwd=ROOT, stdout=file, stderr=file)
    try:
        responses = [
            set_secret(n1, "db", "one"),
            set_secret(n2, "env", "env"),
            set_secret(n3, "never", "lost"),
        ]
        # Error responses must not quote a value from an invalid request.
        wrong = json.dumps({"name": "x", "valeu": CANARIES["lost"], "value": 5}).encode()
        responses.append(send(n1, "POST", "/v1/secrets", wrong, "application/json"))
        responses.append(send(n1, "PUT", "/v1/secrets/a%2Fb", wrong, "application/json"))
        responses.append(
            send(n1, "PUT", "/v1/secrets/x", CANARIES["lost"].encode(), "application/json")
        )
        _ = n1.call("POST", "/v1/jobs", job())
        await_hashes(cluster, "one")
        # Changing the secret triggers a rolling update.
        responses.append(set_secret(n2, "db", "two"))
        await_hashes(cluster, "two")
        saved = cluster.cube("raft", "snapshot", "save", str(tmp_path / "saved"), at=n2)
        assert saved.returncode == 0, saved.stderr
        bundle = cluster.cube("debug", "bundle", str(tmp_path / "bundle.tar.gz"), at=n2)
        assert "missing" not in bundle.stderr
        with tarfile.open(tmp_path / "bundle.tar.gz") as archive:
            # Extract the debug bundle so that its files are included in the search for secret
            # values below.
            archive.extractall(tmp_path / "bundle")
        assert len(list(tmp_path.glob("bundle/*/nodes/*/agent.log"))) == 3
        for what, data in all_outputs(cluster):
            assert found_in(data) == [], what
        assert found_in(b"".join(responses)) == []
    finally:
        events.terminate()
        _ = events.wait()
    for path in tmp_path.rglob("*"):
        if path.is_file() and not path.is_symlink():
            assert found_in(path.read_bytes()) == [], path
    assert any(path.name == "events.txt" and path.stat().st_size for path in tmp_path.iterdir())
    node_ids = [item["id"] for item in n1.get("/v1/nodes")["items"]]
    assert sum(len(in_memory(node_id)) for node_id in node_ids) == 2
    _ = n1.call("DELETE", "/v1/jobs/app")
    wait_for(
        "the files in memory are gone",
        lambda: not any(in_memory(node_id) for node_id in node_ids),
    )


@pytest.mark.docker
def test_secret_values_are_hidden_in_the_failures_of_hooks_and_mounts(
    docker_cluster: TestCluster, tmp_path: Path
) -> None:
    cluster = docker_cluster
    cluster.environment |= {
        "CUBE_LOGS_LEVEL": "debug",
        "CUBE_DRIVERS_DOCKER_ALLOW": "network_volumes",
    }
    form_cluster(cluster, 1)
    (node,) = cluster.nodes
    set_secret(node, "env", "env")
    # The engine quotes a mount's options in its error, and masks only the first password, if any.
    login = f"password={CANARIES['one']},ro,password2={CANARIES['two']}"
    send(node, "PUT", "/v1/secrets/db", login.encode(), "application/octet-stream")
    leak = [{"command": ["sh", "-c", 'echo "$A $P"; exit 1'], "user": "root", "env": {"A": "a"}}]
    share = {
        "type": "filesystem",
        "fs_type": "cifs",
        "source": "//127.0.0.1/share",
        "target": "/data",
        "options": "port=1",
        "options_secret": "db",
        "no_copy": True,
    }
    base = {
        "image": "busybox",
        "command": ["sleep", "1000"],
        "env": {"P": {"secret": "env"}, "SLOT": "{{.Task.Slot}}"},
        "templates": True,
        "restart": {"attempts": 0},
    }
    ports = {"wide": {"target": 80, "host": 19_310, "count": 2, "address": "127.0.0.1"}}
    site = {
        "ingress": ["app.example.com"],
        "ingress_image_port": True,
        "ingress_tls": True,
        "endpoint_mode": "dnsrr",
        "middlewares": [{"strip_prefixes": ["/api"], "request_headers": {"X-Key": "$P"}}],
    }
    groups = {
        "site": base | site | {"autoscale": {"max": 1}},
        "g": base | {"docker": {"pre_stop": leak}, "ports": ports},
        "hook": base | {"docker": {"post_start": leak, "new_privileges": True}},
        "mount": base | {"mounts": [share]},
    }
    job = {"name": "app", "type": "service", "groups": groups, "external": ["secret/db"]}
    node.call("POST", "/v1/jobs", job)
    wait_for("the hook has failed", lambda: b"code 1: a (hidden)" in node.read("/v1/tasks"))
    wait_for("the mount has failed", lambda: b"port=1(hidden)" in node.read("/v1/tasks"))
    wait_for("the task runs", lambda: node.get("/v1/tasks/app.g.0")["state"] == "running")
    for what, data in all_outputs(cluster):
        assert found_in(data) == [], what
    cluster.cube("stop", "app")
    wait_for("the hook's failure is logged", lambda: b"pre_stop_failed" in files_in(tmp_path))
    assert found_in(files_in(tmp_path)) == []


def files_in(directory: Path) -> bytes:
    """Return the contents of all regular files below a directory that agents are writing to."""
    contents = []
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and not path.is_symlink():
                contents.append(path.read_bytes())
    return b"\n".join(contents)


def in_memory(node_id: str) -> list[Path]:
    return [
        path
        for root in ROOTS
        for path in Path(root).glob(f"cube-{os.geteuid()}/{node_id}/process/*/*/secrets/db")
    ]


def await_hashes(cluster: TestCluster, name: str) -> None:
    """Wait until both tasks have logged the hashes of two secret values.

    The tasks read the canary called `name` from a secret file, and the canary called "env" from
    their environment.
    """

    def have_read() -> bool:
        tasks = cluster.nodes[0].get("/v1/tasks?job=app&state=running")["items"]
        logs = [cluster.cube("logs", task["id"], at=cluster.nodes[0]).stdout for task in tasks]
        return len(logs) == 2 and all(
            hash_of(name) in log and hash_of("env") in log for log in logs
        )

    wait_for(f"both tasks have read {name}", have_read)
