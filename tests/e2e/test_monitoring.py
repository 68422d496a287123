"""Tests with a real Prometheus that is configured as described in docs/guides/monitoring.md."""

import contextlib
import json
import re
import shutil
import ssl
import subprocess
import sys
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.e2e.harness import ROOT, Json, Node, TestCluster, wait_for
from tests.support.ports import free_ports

MONITORING = ROOT / "docs" / "monitoring"
RULES: list[Json] = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"][0]["rules"]
DASHBOARD: Json = json.loads((MONITORING / "grafana.json").read_text())
needs_prometheus = pytest.mark.needs("prometheus")
# An application that exports a single metric.
APPLICATION = """
import http.server, os
class Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write(b"orders_total 7\\n")
http.server.HTTPServer(("", int(os.environ["CUBE_PORT_METRICS"])), Answer).serve_forever()
"""
# Panels that have no data in this healthy cluster, with the reason for each.
EMPTY = {
    "Tasks not running or not healthy": "all are healthy",
    "Restarts": "there were none",
    "Tasks without a node": "all have one",
    "Last backup": "there is none",
    "Age of standbys": "there are none",
}


def expressions() -> list[tuple[str, str]]:
    """Return (panel title, query) pairs, with variables filled in as Grafana would."""
    found = []
    for panel in DASHBOARD["panels"]:
        for target in panel.get("targets", ()):
            query = target["expr"].replace("$cluster", ".*").replace("$__rate_interval", "1m")
            assert "$" not in query
            found.append((panel["title"], query))
    return found


def configuration(cluster: TestCluster, directory: Path) -> Path:
    """Write the documented Prometheus configuration for this cluster and return its path.

    The scrape interval is shortened to one second.
    """
    text = (MONITORING / "prometheus.yml").read_text().replace("interval: 15s", "interval: 1s")
    text = text.replace("/etc/prometheus/alerts.yml", str(MONITORING / "alerts.yml"))
    text = text.replace("/run/secrets", str(directory))
    text = text.replace("/etc/prometheus", str(directory))
    for number, node in enumerate(cluster.nodes[:2], 1):
        text = text.replace(f"10.0.0.{number}:7700", node.address)
    token = cluster.cube(
        "token", "create", "--role", "metrics", "--description", "prometheus"
    ).stdout
    (directory / "metrics-token").write_text(token)
    shutil.copy(cluster.nodes[0].directory / "ca.crt", directory)
    path = directory / "prometheus.yml"
    path.write_text(text)
    return path


@contextlib.contextmanager
def prometheus(configured: Path) -> Iterator[str]:
    """Run Prometheus and yield its address."""
    [port] = free_ports(1)
    address = f"127.0.0.1:{port}"
    command = [
        "prometheus", f"--config.file={configured}", f"--web.listen-address={address}",
        f"--storage.tsdb.path={configured.parent / 'data'}", "--log.level=warn",
    ]  # fmt: skip
    log = configured.with_suffix(".log")
    with (
        log.open("wb") as log_file,
        subprocess.Popen(command, stdout=log_file, stderr=log_file) as process,
    ):
        try:
            yield address
        finally:
            process.kill()
            print(log.read_text())


def check(what: str, *path: str, text: str = "") -> None:
    done = subprocess.run(
        ["promtool", "check", what, *path], input=text, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stdout + done.stderr


def metrics_of(node: Node, directory: Path) -> str:
    """Fetch the node's metrics with the same credentials that Prometheus uses."""
    token = (directory / "metrics-token").read_text().strip()
    request = urllib.request.Request(
        f"https://{node.address}/metrics", headers={"Authorization": f"Bearer {token}"}
    )
    context = ssl.create_default_context(cafile=directory / "ca.crt")
    with urllib.request.urlopen(request, timeout=10, context=context) as answer:
        text: str = answer.read().decode()
        return text


def query_prometheus(address: str, path: str, **query: str) -> Any:
    url = f"http://{address}/api/v1/{path}?{urllib.parse.urlencode(query)}"
    with contextlib.suppress(OSError), urllib.request.urlopen(url, timeout=10) as answer:
        return json.load(answer)["data"]
    return None


@needs_prometheus
@pytest.mark.e2e
def test_prometheus_discovers_nodes_and_tasks_and_all_queries_return_data(
    cluster: TestCluster, tmp_path: Path
) -> None:
    cluster.is_secure = True
    cluster.form(3)
    job = {
        "name": "orders", "type": "service",
        "groups": {"web": {
            "count": 2, "driver": "process", "command": [sys.executable, "-c", APPLICATION],
            "ports": {"metrics": {}, "http": {}}, "resources": {"memory": "32MiB"},
        }},
    }  # fmt: skip
    cluster.run("--format", "json", "-", stdin=json.dumps(job).encode())
    directory = tmp_path / "prometheus"
    directory.mkdir()
    configured = configuration(cluster, directory)
    check("config", str(configured))
    check("metrics", text=metrics_of(cluster.leader(), directory))

    with prometheus(configured) as address:

        def up() -> dict[str, str]:
            """Return a mapping from each node or task name to the health of its scrape target.

            On a test machine, an individual scrape may exceed its one-second timeout.
            """
            found = (query_prometheus(address, "targets") or {}).get("activeTargets", [])
            return {
                selector["labels"].get("node") or selector["labels"]["task"]: selector["health"]
                for selector in found
            }

        every = dict.fromkeys(("n1", "n2", "n3", "orders.web.0", "orders.web.1"), "up")
        wait_for("three nodes and two tasks are up", lambda: up() == every)

        def empty_queries() -> list[str]:
            """Return the queries that have no data yet.

            Rate queries have no data until the second scrape.
            """
            queries = [(title, query) for title, query in expressions() if title not in EMPTY]
            queries += [
                (rule["alert"], selector) for rule in RULES for selector in selectors(rule["expr"])
            ]
            return [
                f"{title}: {query}"
                for title, query in queries
                if not (query_prometheus(address, "query", query=query) or {}).get("result")
            ]

        wait_for("every query has an answer", lambda: not empty_queries() or None)
        # Every query must be valid, even for the panels in EMPTY, which have no data.
        for title, query in expressions():
            assert query_prometheus(address, "query", query=query) is not None, (title, query)
        groups = query_prometheus(address, "rules")["groups"]
        rules = [rule for group in groups for rule in group["rules"]]
        assert len(rules) == len(RULES) and {rule["health"] for rule in rules} == {"ok"}
        assert not [rule["name"] for rule in rules if rule["state"] == "firing"]


def selectors(expression: str) -> list[str]:
    """Return the metric selectors in an alert expression.

    The alert itself has no data while the cluster is healthy.
    """
    absent_prefixes = ("cube_site_", "cube_problems", "cube_volume_")
    found = re.findall(r"\bcube_\w+(?:\{[^}]*\})?", expression)
    return [selector for selector in found if not selector.startswith(absent_prefixes)]
