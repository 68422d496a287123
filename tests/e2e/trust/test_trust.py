"""Tests for node and user authentication on real agents that run without --insecure."""

import contextlib
import json
import re
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cube.model.ids import NodeId
from cube.model.security.trust import parse_join_token
from cube.ports.trust import EnrolRequest
from cube.trust.adapters.authority import X509Certificates
from cube.trust.joining.record import NodeRecord
from tests.e2e.harness import EXAMPLES, ROOT, Node, TestCluster, curl, task_identity, wait_for
from tests.support.trust.rig import status_of

pytestmark = pytest.mark.e2e

HELLO = str(EXAMPLES / "hello.toml")


@pytest.fixture
def secure(cluster: TestCluster) -> TestCluster:
    cluster.is_secure = True
    return cluster


def wait_for_exit(node: Node) -> int:
    """Wait for the agent to exit and return its exit code."""
    assert node.process is not None
    code = node.process.wait(60)
    node.process = None
    return code


def _use_application_token(secure: TestCluster, at: Node, foreign_task: str) -> None:
    """Run a job with an application token and access its task through another node."""
    created = secure.cube_json("token", "create", "--role", "deployer", "--app", "shop")
    secure.cube("app", "grant", "shop", "allow=process")
    shop = ("--token", created["token"])
    secure.run(*shop, "--name", "shop", "--", "sh", "-c", "echo opened; exec sleep 600", at=at)
    [task] = secure.serving("shop", 1)
    other = next(node for node in secure.nodes if node.name != task["node_name"])
    wait_for("its output", lambda: "opened" in secure.cube(*shop, "logs", "shop", at=other).stdout)
    assert secure.cube(*shop, "exec", task["name"], "--", "echo", "hi", at=other).stdout == "hi\n"
    refused = secure.cube(*shop, "exec", foreign_task, "--", "true", at=other, code=None)
    assert "there is no" in refused.stderr
    # Every node shows the token's last use, and its removal ends what it started.
    wait_for("its use shows", lambda: secure.nodes[0].get(f"/v1/tokens/{created['id']}")["used_at"])
    group = f"shop/{task['group']}"
    name = secure.cube(*shop, "task", "run", "-d", group, "--", "sleep", "600").stdout.strip()
    wait_for("the one-off runs", lambda: other.get(f"/v1/tasks/{name}")["state"] == "running")
    secure.cube(*shop, "restart", "--detach", "shop", at=other)
    removed = secure.cube("token", "rm", "--yes", created["id"], at=other).stderr
    assert name in removed and "shop v1, shop v2" in removed
    wait_for("the one-off has ended", lambda: other.get(f"/v1/tasks/{name}")["state"] != "running")
    secure.cube("rm", "--yes", "--detach", "shop", at=other)


def test_secure_cluster_authenticates_users_and_enforces_roles(secure: TestCluster) -> None:
    secure.form(3)
    first, second = secure.nodes[:2]
    # The CLI finds the CA certificate and the token in the first agent's data directory. Other
    # users cannot read either file.
    assert "healthy" in secure.cube("run", HELLO, at=second).stderr
    before = {task_identity(task) for task in secure.serving("hello", 3)}
    nothing = secure.directory / "nothing"
    refused = secure.cube("ps", at=second, code=7, data_dir=nothing)
    assert "cannot reach" in refused.stderr
    ca = ("--cacert", str(first.directory / "ca.crt"))
    assert "requires an API token" in secure.cube(*ca, "ps", code=6, data_dir=nothing).stderr
    # Someone with access to a node's data directory gains only the read permissions of that node.
    assert "hello.web.0" in secure.cube("ps", at=second, data_dir=second.directory).stdout
    secure.cube("stop", "hello", at=second, data_dir=second.directory, code=6)
    # A token with the viewer role allows reads but not writes, and stops working once it is
    # removed.
    created = secure.cube_json("token", "create", "--role", "viewer", "--description", "for a wall")
    viewer = (*ca, "--token", created["token"])
    assert "hello.web.0" in secure.cube(*viewer, "ps", data_dir=nothing).stdout
    assert "viewer" in secure.cube(*viewer, "stop", "hello", code=6, data_dir=nothing).stderr
    secure.cube("token", "rm", "--yes", created["id"])
    secure.cube(*viewer, "ps", code=6, data_dir=nothing)
    assert created["id"] not in secure.cube("token", "ls").stdout
    # Logs are forwarded between nodes.
    task = next(t for t in secure.serving("hello", 3) if t["node_name"] != "n2")
    curl(f"http://{task['address']}:{task['ports']['http']['host']}/")
    wait_for(
        "its output comes through another node",
        lambda: "GET /" in secure.cube("logs", task["name"], at=second).stdout,
    )
    assert "200 OK in" in secure.cube("task", "show", task["name"], at=second).stdout
    wait_for(
        "its node remembers what it used",
        lambda: second.get(f"/v1/tasks/{task['id']}/stats")["earlier"],
    )
    # A privileged request is forwarded with a signed, short-lived ticket instead of the user's
    # token, so the token never leaves the node that received the request.
    output = secure.cube("exec", task["name"], "--", "echo", "beside it", at=second).stdout
    assert output == "beside it\n"
    wait_for(
        "all nodes know who ran it",
        lambda: all(
            "(operator, first operator) ran echo with 1 argument, from 127.0.0.1"
            in secure.cube("task", "show", task["name"], at=node).stdout
            for node in secure.nodes
        ),
    )
    secure.cube("task", "signal", task["name"], "SIGCONT", at=second)
    _use_application_token(secure, second, task["name"])
    # After the leader dies, the other nodes still have all of its state.
    leader = secure.leader()
    leader.kill()
    survivor = secure.running()[0]
    assert secure.new_token(at=survivor) != secure.token
    kept = {
        t for t in before if t in {task_identity(x) for x in secure.tasks("hello", at=survivor)}
    }
    assert len(kept) >= 2
    wait_for(
        "all nodes tell who leads now",
        lambda: all(
            "became leader" in secure.cube("events", at=node).stdout for node in secure.running()
        ),
    )
    secure.start(leader)
    wait_for("it is back", leader.is_ready)


def test_root_on_another_node_gets_a_token_after_the_first_host_is_lost(
    secure: TestCluster,
) -> None:
    secure.form(3)
    first, second = secure.nodes[:2]
    first.kill()

    def on_second(*arguments: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        return secure.cube(*arguments, at=second, data_dir=second.directory, code=code)

    assert "cube token create --role operator" in on_second("node", "cordon", "n3", code=6).stderr
    token = on_second("token", "create", "--role", "operator").stdout.strip()
    on_second("--token", token, "node", "cordon", "n3")


def test_node_without_valid_join_token_cannot_join(secure: TestCluster) -> None:
    secure.form(1)
    first, token = secure.nodes[0], secure.token
    for wrong, exit_code, message in (
        ("", 2, "join token"),
        (token[:-4] + "0000", 1, "invalid or has expired"),
        ("CUBE-1-x", 2, "damaged"),
    ):
        secure.token = wrong
        joiner = secure.start(secure.add(f"j{exit_code}{len(wrong)}"), first)
        assert wait_for_exit(joiner) == exit_code
        assert message in joiner.log.read_text()
        secure.nodes.remove(joiner)
    # When given another cluster's join token, the agent keeps retrying but never sends the token's
    # secret.
    secure.token = f"CUBE-1-{'0' * 64}-{'0' * 32}"
    joiner = secure.start(secure.add("other"), first)
    wait_for("it says why", lambda: "the token was not sent" in joiner.log.read_text())
    joiner.kill()
    # The old token is invalid after a rotation.
    rotated = secure.new_token("--rotate")
    assert rotated != token
    secure.token = token
    assert wait_for_exit(secure.start(secure.add("late"), first)) == 1
    # With the new token, the previously rejected node can join using the same data directory.
    secure.token = rotated
    secure.start(secure.nodes[-1], first)
    wait_for("it joined", secure.nodes[-1].is_ready)


def enrol_and_lose_response(node: Node, through: Node, token: str) -> None:
    """Simulate a node that was enrolled but was killed before it received the response."""
    node_id = NodeId("7d1b7a52-0000-4000-8000-000000000003")
    record = NodeRecord(node_id=node_id, raft_address=f"{node.host}:{node.raft}")
    node.directory.mkdir(mode=0o700)
    (node.directory / "node.json").write_bytes(msgspec.json.encode(record))
    certificates = X509Certificates()
    request = EnrolRequest(
        node_id=node_id,
        secret=parse_join_token(token).secret,
        request_pem=certificates.make_request(certificates.make_key()),
    )
    answer = through.call("POST", "/v1/internal/enrol", msgspec.to_builtins(request))
    assert "certificate_pem" in answer


def test_join_token_enforces_its_use_limit_and_lifetime(secure: TestCluster) -> None:
    secure.form(1)
    first = secure.nodes[0]
    # This node joins with an unlimited-use token that is valid for an hour.
    second = secure.start(secure.add("n2"), first)
    wait_for("it joined", second.is_ready)
    once = secure.token = secure.new_token("--description", "for n3", at=second)
    third = secure.add("n3")
    enrol_and_lose_response(third, first, once)
    secure.start(third, second)
    wait_for("it joined, though it asks a second time", third.is_ready)
    for through in (first, second):
        late = secure.start(secure.add("late"), through)
        assert wait_for_exit(late) == 1
        assert "already been used by another node" in late.log.read_text()
    listed = secure.cube("cluster", "join-token", "ls").stdout
    assert re.search(r"used up .* 1/1 .* for n3", listed)
    assert "joined with join token" in secure.cube("events", "--topic", "node").stdout
    # Expired and removed tokens are rejected.
    secure.token = secure.new_token("--lifetime", "1s", "--uses", "any")
    wait_for(
        "it has expired", lambda: "expired" in secure.cube("cluster", "join-token", "ls").stdout
    )
    late = secure.start(secure.add("late"), first)
    assert wait_for_exit(late) == 1
    assert "expired" in late.log.read_text()
    created = secure.cube_json("cluster", "join-token", "--lifetime", "never", "--uses", "2")
    secure.token = created["token"]
    secure.cube("cluster", "join-token", "rm", created["id"])
    late = secure.start(secure.add("late"), second)
    assert wait_for_exit(late) == 1
    assert "invalid or has expired" in late.log.read_text()
    events = secure.cube("events", "--topic", "cluster").stdout
    assert f"join token {created['id']} was removed" in events
    assert "(operator, first operator)" in events


def proc_files_exposing(secret: str) -> set[str]:
    """Return the /proc files that expose the secret in a command line or an environment."""
    found = set()
    for file in (*Path("/proc").glob("[0-9]*/cmdline"), *Path("/proc").glob("[0-9]*/environ")):
        with contextlib.suppress(OSError):
            if secret.encode() in file.read_bytes():
                found.add(str(file))
    return found


def test_join_token_appears_in_no_process_list_or_log(secure: TestCluster) -> None:
    first = secure.add("n1")
    secure.start(first)
    wait_for("the first node is ready", lambda: "is ready." in first.log.read_text())
    # A join token is printed only when the output is a terminal.
    assert "CUBE-1-" not in first.log.read_text()
    assert "cube cluster join-token" in first.log.read_text()
    token = secure.new_token("--uses", "any")
    file = secure.directory / "token"
    file.write_text(token + "\n")
    ways = {"n2": ("--token", token), "n3": ("--token-file", str(file))}
    for name, arguments in ways.items():
        secure.start(secure.add(name), first, arguments=arguments)
    secure.token = token
    # This node receives the join token through its environment.
    secure.start(secure.add("n4"), first)
    for node in secure.nodes[1:]:
        wait_for("its arguments are hidden", lambda: not proc_files_exposing(token))
        pid = node.pid
        wait_for(f"{node.name} is ready", node.is_ready)
        assert Path(f"/proc/{pid}/cmdline").read_bytes().count(b"--data-dir") == 1
        assert token.rpartition("-")[2] not in node.log.read_text()
    secure.cube("run", HELLO)
    assert proc_files_exposing(token) == set()


def test_removed_node_cannot_rejoin_or_use_the_api(secure: TestCluster) -> None:
    secure.form(3)
    gone = secure.follower()
    gone.kill()
    rest = secure.running()
    wait_for(
        "it is declared down",
        lambda: any(
            n["status"] == "down" for n in (rest[0].try_get("/v1/nodes") or {"items": []})["items"]
        ),
    )
    secure.cube("node", "rm", gone.name, at=rest[0])
    term = rest[0].get("/v1/status")["term"]
    secure.start(gone)
    wait_for("it is told", lambda: "was removed" in gone.log.read_text())
    context = ssl.create_default_context(cafile=gone.directory / "ca.crt")
    context.load_cert_chain(gone.directory / "node.crt", gone.directory / "node.key")
    assert status_of(f"https://{rest[0].address}/v1/nodes", context) == 403
    assert rest[0].get("/v1/status")["term"] == term


def test_unauthenticated_clients_are_rejected_and_secrets_stay_private(secure: TestCluster) -> None:
    secure.form(1)
    first = secure.nodes[0]
    known = ssl.create_default_context(cafile=first.directory / "ca.crt")
    base = f"https://{first.address}"
    assert status_of(f"{base}/v1/livez", known) == 200
    assert status_of(f"{base}/v1/jobs", known) == 401
    assert status_of(f"{base}/v1/jobs", known, "cube_00000000_" + "0" * 64) == 401
    assert status_of(f"{base}/v1/internal/bootstrap", known) == 400
    with pytest.raises(OSError, match="certificate verify failed"):
        status_of(f"{base}/v1/livez", ssl.create_default_context())
    with pytest.raises(OSError):
        urllib.request.urlopen(f"http://{first.address}/v1/livez", timeout=15)
    # When started with --insecure, the agent refuses to use the same data directory.
    first.kill()
    secure.is_secure = False
    assert wait_for_exit(secure.start(first)) == 1
    assert "created without --insecure" in first.log.read_text()
    # All files are accessible only to their owner, and only the operator-token file contains a
    # secret.
    secrets = [
        (first.directory / "operator-token").read_text().strip().rpartition("_")[2],
        secure.token.rpartition("-")[2],
    ]
    for path in first.directory.rglob("*"):
        if path.is_file():
            assert path.stat().st_mode & 0o77 == 0, path
            if path.name not in ("operator-token",):
                data = path.read_bytes()
                for secret in secrets:
                    assert secret.encode() not in data, path
                    assert bytes.fromhex(secret) not in data, path


def test_bootstrap_expect_forms_secure_cluster_from_shared_secret(
    secure: TestCluster, tmp_path: Path
) -> None:
    nodes = [secure.add(f"n{i}") for i in (1, 2, 3)]
    shared = tmp_path / "secret"
    subprocess.run(
        [sys.executable, "-m", "cube", "cluster", "new-secret", str(shared)], cwd=ROOT, check=True
    )
    assert shared.stat().st_mode & 0o777 == 0o600
    config = tmp_path / "cube.toml"
    join = json.dumps([node.address for node in nodes])
    config.write_text(f'[cluster]\nbootstrap_expect = 3\njoin = {join}\nsecret_file = "{shared}"\n')
    stranger_secret = tmp_path / "other"
    stranger_secret.write_text("x" * 64)
    stranger = tmp_path / "stranger.toml"
    stranger.write_text(config.read_text().replace(str(shared), str(stranger_secret)))
    secure.start(nodes[0], arguments=["--config", str(stranger)])
    for node in nodes[1:]:
        secure.start(node, arguments=["--config", str(config)])
    wait_for(
        "they know each other by the secret",
        lambda: f"waiting for {nodes[0].address}" in nodes[1].log.read_text(),
    )
    assert not (nodes[1].directory / "node.crt").exists()
    nodes[0].kill()
    secure.start(nodes[0], arguments=["--config", str(config)])
    founders = wait_for(
        "one of them made the cluster",
        lambda: [node for node in nodes if (node.directory / "operator-token").exists()],
    )
    assert len(founders) == 1
    for node in nodes:
        node.trusted = founders[0].directory
    for node in nodes:
        wait_for(f"{node.name} is ready", node.is_ready)
    wait_for("all see all", lambda: secure.all_ready(3))
    assert len({node.get("/v1/status")["cluster_id"] for node in nodes}) == 1
    # The join token must not be logged, because it is derived from the shared secret.
    assert all("CUBE-1-" not in node.log.read_text() for node in nodes)
    # A fourth host joins with the same secret and no token.
    later = secure.add("n4")
    later.trusted = founders[0].directory
    config.write_text(f'[cluster]\nsecret_file = "{shared}"\n')
    secure.start(later, nodes[0], arguments=["--config", str(config)])
    wait_for("it joined", later.is_ready)

    def join_tokens(*arguments: str) -> Any:
        command = ("cluster", "join-token", *arguments, "-o", "json")
        return json.loads(secure.cube(*command, data_dir=founders[0].directory).stdout)

    # Once the secret no longer admits nodes, a rebuilt host is told to bring a token.
    [first] = join_tokens("ls")["items"]
    assert first["expires_at"] is not None
    token = join_tokens("--rotate")["token"]
    config.write_text(f'[cluster]\nbootstrap_expect = 3\njoin = {join}\nsecret_file = "{shared}"\n')
    rebuilt = secure.add("n5")
    rebuilt.trusted = founders[0].directory
    secure.start(rebuilt, arguments=["--config", str(config)])
    wait_for("it is refused", lambda: "the cluster's first hour" in rebuilt.log.read_text())
    rebuilt.kill()
    config.write_text(f'{config.read_text()}[auth]\njoin_token = "{token}"\n')
    secure.start(rebuilt, arguments=["--config", str(config)])
    wait_for("it joined with the token", rebuilt.is_ready)


def test_gossip_key_rotation_keeps_all_nodes_ready(secure: TestCluster) -> None:
    secure.form(3)
    before = [(node.directory / "keys.json").read_bytes() for node in secure.nodes]
    assert len(set(before)) == 1
    secure.cube("cluster", "rotate-keys", at=secure.nodes[1])

    def is_rotated() -> bool:
        now = {(node.directory / "keys.json").read_bytes() for node in secure.nodes}
        if len(now) != 1:
            return False
        keys = json.loads(now.pop())["gossip_keys"]
        return len(keys) == 1 and keys != json.loads(before[0])["gossip_keys"]

    wait_for("all have the new key and no other", is_rotated, 120)
    assert secure.all_ready(3)
