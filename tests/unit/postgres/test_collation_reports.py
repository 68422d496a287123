"""Tests for how long a mismatch of collation versions is reported."""

from cube.api.server_findings import server_findings
from cube.model.servers import RecordServer
from tests.support.volumes.database_servers import replace_server, services, with_stale_collation


def test_mismatch_outlasts_a_restart_until_the_new_server_has_been_checked() -> None:
    cluster = with_stale_collation()
    changed = services("first")
    changed["db"]["environment"]["TZ"] = "UTC"
    server = replace_server(cluster, changed)
    assert server.stale_collations is None
    [finding] = server_findings(cluster.state)
    assert "reindexdb --all" in finding.command()
    cluster.do(RecordServer(server.id, stale_collations=()))
    assert not list(server_findings(cluster.state))
