"""Helpers for e2e/jobs/test_volume_standby_use.py, which other tests use too."""

from dataclasses import dataclass, field

from tests.e2e.harness import Json, Node, TestCluster


@dataclass
class Hosts(TestCluster):
    engines: dict[str, str] = field(default_factory=dict)  # each node's Docker address, by name

    def _default_environment(self, node: Node) -> dict[str, str]:
        own = {"CUBE_DRIVERS_DOCKER_HOST": self.engines[node.name]}
        return super()._default_environment(node) | own

    def shell(self, script: str) -> str:
        return self.cube("exec", "ledger.db.0", "--", "sh", "-ec", script).stdout

    def storage_event(self, kind: str) -> bool:
        return kind in self.nodes[0].read("/v1/events?follow=false&tail=200").decode()

    def last_operation(self) -> Json:
        operations: list[Json] = self.nodes[0].get("/v1/volume-operations")["items"]
        return max(operations, key=lambda operation: operation["started_at"])
