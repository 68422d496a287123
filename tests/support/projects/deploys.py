"""A compose project that tests deploy to one node with a real engine."""

import json
import uuid
from typing import Any

from tests.e2e.harness import TestCluster

SLEEPER = {
    "command": ["sleep", "9999"],
    "stop_grace_period": "0s",
    "deploy": {"update_config": {"monitor": "1s"}},
}


class Project:
    """A compose project in the directory of a cluster of one node."""

    def __init__(self, cluster: TestCluster) -> None:
        self.cluster = cluster
        self.cube = cluster.cube
        self.tasks = cluster.tasks
        self.directory = cluster.directory
        self.name = f"p{uuid.uuid4().hex[:8]}"

    def write(self, services: dict[str, Any], **top: Any) -> None:
        tree = {"name": self.name, "services": services, **top}
        (self.directory / "compose.yaml").write_text(json.dumps(tree))

    def run(self, *options: str, code: int = 0) -> str:
        return self.cube("run", *options, "compose.yaml", code=code).stderr

    def sh(self, service: str, script: str) -> str:
        return self.cube("exec", f"{self.name}/{service}", "--", "sh", "-c", script).stdout
