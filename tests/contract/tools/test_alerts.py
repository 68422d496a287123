"""Tests that the alerts in docs/monitoring fire when action is needed, but not on failover."""

import json
import re
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

ALERTS = Path(__file__).resolve().parents[3] / "docs" / "monitoring" / "alerts.yml"
RULES: list[dict[str, Any]] = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
DAY_S = 86_400
MINUTES = 90  # length of each scenario
HOSTS = ("n1", "n2", "n3")
DB = {"volume": "shop_db", "node": "n2"}

Series = dict[str, str]  # values by series name and labels, in promtool's notation


def of_node(name: str, node: str = "n1", **labels: str) -> str:
    return of_leader(name, **labels, node=node, leader=node)


def of_leader(name: str, leader: str = "n1", **labels: str) -> str:
    labels |= {"cluster": "prod", "instance": f"{leader}:7700"}
    entries = ", ".join(f'{key}="{value}"' for key, value in labels.items())
    return f"{name}{{{entries}}}"


def steady(value: float) -> str:
    return f"{value:g}x{MINUTES}"


def problem(code: str, leader: str = "n1") -> str:
    return of_leader("cube_problems", leader, code=code, subject="shop")


def leader_series(leader: str) -> Series:
    """Return the leader's metrics for a healthy cluster.

    Timestamps count from 0, so no certificate expires soon.
    """
    return {
        of_leader("cube_node_up", leader, node="n2"): steady(1),
        of_leader("cube_backup_timestamp_seconds", leader): steady(0),
        of_leader("cube_volume_backup_status", leader, **DB, status="ok"): steady(1),
        of_leader("cube_volume_standby_status", leader, **DB, status="ok"): steady(1),
        of_leader("cube_volume_failovers_unacknowledged", leader): steady(0),
        of_leader("cube_volume_repository_check_failed", leader): steady(0),
        of_leader(
            "cube_site_certificate_expiry_timestamp_seconds", leader, site="a.example"
        ): steady(60 * DAY_S),
    }


def node_series(node: str) -> Series:
    return {
        of_node("cube_build_info", node): steady(1),
        of_node("cube_node_ready", node): steady(1),
        of_node("up", node, job="cube"): steady(1),
        of_node("cube_raft_has_quorum", node): steady(1),
        of_node("cube_node_clock_offset_seconds", node): steady(0.01),
        of_node("cube_node_disk_bytes", node, kind="total"): steady(100),
        of_node("cube_node_disk_bytes", node, kind="used"): steady(50),
        of_node("cube_raft_leader_changes_total", node): steady(1),
        of_node("cube_node_certificate_expiry_timestamp_seconds", node): steady(80 * DAY_S),
        of_node("cube_ca_certificate_expiry_timestamp_seconds", node): steady(3_000 * DAY_S),
        of_node("cube_raft_commit_seconds_bucket", node, le="0.01"): f"0+60x{MINUTES}",
        of_node("cube_raft_commit_seconds_bucket", node, le="1"): f"0+60x{MINUTES}",
        of_node("cube_raft_commit_seconds_bucket", node, le="+Inf"): f"0+60x{MINUTES}",
    }


HEALTHY = {
    **leader_series("n1"),
    **{key: values for node in HOSTS for key, values in node_series(node).items()},
}


class Case(NamedTuple):
    """A scenario in which one alert must fire.

    `changes` overrides series in `HEALTHY`. The alert must fire by the time `at`. `labels` lists
    the alert's labels, except for severity.
    """

    changes: Mapping[str, str]
    at: str
    labels: dict[str, str]
    summary: str
    command: str


PROD = {"cluster": "prod"}
ON_N1 = {**PROD, "node": "n1", "instance": "n1:7700"}
GROWS = f"0+1x{MINUTES}"
CASES = {
    "CubeNoAgents": Case(
        dict.fromkeys(HEALTHY, "_"), "6m", {},
        "no agent sends metrics; either all are down, or Prometheus lacks a valid token", "cube status",
    ),
    "CubeNoQuorum": Case(
        {of_node("cube_raft_has_quorum", node): steady(0) for node in HOSTS}, "3m", PROD,
        "no quorum: the cluster is read-only; running tasks are not affected", "cube status",
    ),
    "CubeNodeDown": Case(
        {of_leader("cube_node_up", node="n2"): steady(0)}, "11m", {**PROD, "node": "n2"},
        "n2 is down", "cube node show n2",
    ),
    "CubeNodeNotReady": Case(
        {of_node("cube_node_ready"): steady(0)}, "11m", ON_N1,
        "the agent on n1 runs, but is not ready", "cube --addr n1:7700 status",
    ),
    "CubeNodeNotReady without metrics": Case(
        {of_node("cube_node_ready", "n2"): "_", of_node("up", "n2", job="cube"): steady(0)}, "11m",
        {**PROD, "node": "n2", "instance": "n2:7700"},
        "the agent on n2 runs, but is not ready", "cube --addr n2:7700 status",
    ),
    "CubeProblem": Case(
        {problem("tasks_down"): "1x3 stale", problem("tasks_failing"): f"_x3 {steady(1)}"}, "6m",
        {**PROD, "subject": "shop"}, "shop needs attention", "cube why",
    ),
    "CubeDiskFull": Case(
        {of_node("cube_node_disk_bytes", kind="used"): steady(95)}, "16m", ON_N1,
        "the disk of n1 is 95% full", "cube node gc n1",
    ),
    "CubeBackupOld": Case(
        {of_leader("cube_backup_timestamp_seconds"): steady(-3 * DAY_S)}, "61m", PROD,
        "no backup of the cluster's state in the last 2 days", "cube status",
    ),
    "CubeVolumeNotBackedUp": Case(
        {of_leader("cube_volume_backup_status", **DB, status="ok"): steady(0)}, "61m", PROD | DB,
        "backups of volume shop_db on n2 are missing, late or failing", "cube status",
    ),
    "CubeStandbyBehind": Case(
        {of_leader("cube_volume_standby_status", **DB, status="ok"): steady(0)}, "6m", PROD | DB,
        "the standby of volume shop_db on n2 is missing, late or failing", "cube status",
    ),
    "CubeVolumeFailedOver": Case(
        {of_leader("cube_volume_failovers_unacknowledged"): steady(1)}, "1m", PROD,
        "a volume failed over to its standby, and writes were abandoned", "cube status",
    ),
    "CubeRepositoryCheckFailed": Case(
        {of_leader("cube_volume_repository_check_failed"): steady(1)}, "16m", PROD,
        "the weekly check or trial restore of the volumes' backups failed", "cube status",
    ),
    "CubeClocksDiffer": Case(
        {of_node("cube_node_clock_offset_seconds"): steady(-7)}, "16m", ON_N1,
        "clocks differ: n1 is 7s off", "chronyc tracking",
    ),
    "CubeWritesSlow": Case(
        {of_node("cube_raft_commit_seconds_bucket", node, le="0.01"): steady(0) for node in HOSTS},
        "20m", PROD, "writes take 901ms; a voter's disk or network is slow", "cube raft members",
    ),
    "CubeLeaderUnstable": Case(
        {of_node("cube_raft_leader_changes_total"): GROWS}, "80m", PROD,
        "60 elections in the last hour; voters lose contact with the leader", "cube raft members",
    ),
    "CubeNodeCertificateExpires": Case(
        {of_node("cube_node_certificate_expiry_timestamp_seconds"): steady(19 * DAY_S)}, "61m", ON_N1,
        "the certificate of n1 expires soon, and was not renewed", "cube node show n1",
    ),
    "CubeCAExpires": Case(
        {of_node("cube_ca_certificate_expiry_timestamp_seconds", node): steady(50 * DAY_S)
         for node in HOSTS}, "61m", PROD,
        "the cluster's CA expires in less than 60 days", "cube cluster rotate-ca",
    ),
    "CubeSiteCertificateExpires": Case(
        {of_leader("cube_site_certificate_expiry_timestamp_seconds", site="a.example"):
         steady(5 * DAY_S)}, "61m", {**PROD, "site": "a.example"},
        "the certificate of a.example expires soon, and was not renewed", "cube service ls",
    ),
}  # fmt: skip


def failover() -> Series:
    """Return the metrics for a failover.

    The leader n1 is down from minute 11 to minute 15, and n2 takes over.
    """
    found = {}
    for series, values in {**HEALTHY, **leader_series("n2")}.items():
        value = values.partition("x")[0]
        if series in leader_series("n1"):
            values = f"{value}x10 stale"
        elif series in leader_series("n2"):
            values = f"_x11 {value}x{MINUTES}"
        elif series == of_node("up", "n1", job="cube"):
            values = f"1x10 0x4 1x{MINUTES}"
        elif 'instance="n1:7700"' in series:
            values = f"{value}x10 stale _x4 {value}x{MINUTES}"
        found[series] = values
    for node in ("n2", "n3"):
        for name in ("cube_raft_has_quorum", "cube_node_ready"):
            found[of_node(name, node)] = f"1x10 0 1x{MINUTES}"
        found[of_node("cube_raft_leader_changes_total", node)] = f"1x10 2x{MINUTES}"
    found[of_leader("cube_node_up", "n2", node="n1")] = f"_x11 0x4 1x{MINUTES}"
    found[problem("tasks_down", "n2")] = "_x11 1x2 stale"
    return found


def scenarios() -> Iterator[dict[str, Any]]:
    silent = [
        {"eval_time": f"{minute}m", "alertname": rule["alert"], "exp_alerts": []}
        for rule in RULES
        for minute in (*range(1, 30), *range(30, MINUTES, 10))
    ]
    yield scenario("a good day", HEALTHY, silent)
    yield scenario("a failover", failover(), silent)
    severity = {rule["alert"]: rule["labels"]["severity"] for rule in RULES}
    for title, case in CASES.items():
        name = title.partition(" ")[0]
        known = {*HEALTHY, problem("tasks_down"), problem("tasks_failing")}
        assert set(case.changes) <= known, f"{name} changes what there is not"
        expected = {
            "exp_labels": {**case.labels, "severity": severity[name]},
            "exp_annotations": {"summary": case.summary, "command": case.command},
        }
        test = {"eval_time": case.at, "alertname": name, "exp_alerts": [expected]}
        yield scenario(title, {**HEALTHY, **case.changes}, [test])


def scenario(name: str, series: Mapping[str, str], tests: list[dict[str, Any]]) -> dict[str, Any]:
    entries = [{"series": one, "values": values} for one, values in series.items() if values != "_"]
    return {"name": name, "interval": "1m", "input_series": entries, "alert_rule_test": tests}


@pytest.mark.needs("promtool")
def test_prometheus_alerts_fire_in_their_failure_scenarios_but_not_on_leader_failover(
    tmp_path: Path,
) -> None:
    tests = {"rule_files": [str(ALERTS)], "evaluation_interval": "1m", "tests": list(scenarios())}
    (tmp_path / "tests.yml").write_text(json.dumps(tests))  # JSON is valid YAML
    for command in (
        ["check", "rules", str(ALERTS)],
        ["test", "rules", str(tmp_path / "tests.yml")],
    ):
        result = subprocess.run(["promtool", *command], capture_output=True, text=True, timeout=60)
        assert result.returncode == 0, result.stdout + result.stderr


def test_each_alert_has_a_test_scenario_and_a_row_in_the_docs() -> None:
    page = (ALERTS.parents[1] / "reference/metrics.md").read_text()
    alert_names = [rule["alert"] for rule in RULES]
    assert set(alert_names) == {title.partition(" ")[0] for title in CASES}
    assert re.findall(r"^\| `(Cube\w+)` \|", page, re.M) == alert_names


def test_grafana_dashboard_uses_the_selected_data_source() -> None:
    board = json.loads((ALERTS.parent / "grafana.json").read_text())
    assert [one["type"] for one in board["templating"]["list"]] == ["datasource", "query"]
    chosen = {"type": "prometheus", "uid": "${datasource}"}
    query_panels = [panel for panel in board["panels"] if panel["type"] != "row"]
    assert len(query_panels) > 10 and len({panel["id"] for panel in board["panels"]}) == len(
        board["panels"]
    )
    for panel in query_panels:
        assert panel["datasource"] == chosen
        for target in panel["targets"]:
            assert target["datasource"] == chosen and '{cluster=~"$cluster"' in target["expr"]


def test_grafana_dashboard_shows_the_age_of_standbys() -> None:
    assert "cube_volume_standby_age_seconds" in (ALERTS.parent / "grafana.json").read_text()
