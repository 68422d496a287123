"""Tests for logging in from a laptop, and for the rejoin instructions that a removed node prints."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.e2e.harness import ROOT, TestCluster, wait_for


def test_remote_user_needs_no_connection_options_after_logging_in_once(
    cluster: TestCluster, tmp_path: Path
) -> None:
    cluster.is_secure = True
    cluster.form(1)
    (node,) = cluster.nodes
    token = (node.directory / "operator-token").read_bytes()
    shown = cluster.cube("context", "show").stdout
    digits = re.findall(r"fingerprint +([0-9a-f ]+)\n", shown)[0]

    def laptop(*arguments: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith("CUBE_")
        }
        home = {"XDG_CONFIG_HOME": str(tmp_path / "config"), "CUBE_DATA_DIR": str(tmp_path / "no")}
        return subprocess.run(
            [sys.executable, "-m", "cube", *arguments],
            input=stdin,
            capture_output=True,
            check=False,
            timeout=60,
            cwd=tmp_path,
            env=environment | home | {"PYTHONPATH": str(ROOT)},
        )

    unknown = laptop("--addr", node.address, "ps")
    assert unknown.returncode == 7
    assert b"it speaks HTTPS" in unknown.stderr
    assert f"cube login {node.address}".encode() in unknown.stderr
    raft = laptop("--addr", f"{node.host}:{node.raft}", "ps")
    assert b"the Raft port" in raft.stderr
    # If the fingerprint is unconfirmed or wrong, the token is not sent and nothing is saved.
    assert laptop("login", node.address, stdin=token).returncode == 2
    assert laptop("login", node.address, "--fingerprint", "0" * 64, stdin=token).returncode == 6
    assert laptop("context", "ls", "-o", "name").stdout == b""
    done = laptop("login", node.address, "--fingerprint", digits, stdin=token)
    assert done.returncode == 0, done.stderr.decode()
    assert laptop("node", "ls", "-o", "name").stdout.split() == [b"n1"]
    assert laptop("context", "ls", "-o", "name").stdout == b"cube\n"


def test_removed_node_exits_and_prints_how_to_rejoin(cluster: TestCluster) -> None:
    cluster.form(2)
    first, gone = cluster.nodes
    gone.kill()
    wait_for(
        "it is down",
        lambda: "down" in {node["status"] for node in first.get("/v1/nodes")["items"]},
    )
    cluster.cube("node", "rm", gone.name, at=first)
    cluster.start(gone)
    assert gone.process is not None
    assert gone.process.wait(60) == 78
    gone.process = None
    log = gone.log.read_text()
    assert log.count("follow_failed") == 1
    assert "error: node n2 was removed from cluster cube" in log
    assert f"rm -r {gone.directory}" in log
    assert "cube cluster join-token" in log
