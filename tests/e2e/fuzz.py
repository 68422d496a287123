"""Fuzz a real agent under every role with requests that schemathesis derives from the OpenAPI spec.

`_defuse` rewrites requests that would break the cluster during the run. `Target.mend` restores the
agent's resources after each change, so that every operation starts with the same resources.
"""

import contextlib
import json
import re
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from schemathesis import GenerationMode
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    negative_data_rejection,
    response_headers_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from tests.e2e.harness import TestCluster, wait_for

schemathesis.serializer.alias("application/x-tar", "application/octet-stream")

ROLES = ("nobody", "metrics", "viewer", "deployer", "operator")
TRANSIENT_STATUSES = {503, 504, 507}  # the only 5xx statuses that a request may cause
REQUEST_TIMEOUT_S = 30.0
CHECKS = [
    status_code_conformance,
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
]
SHOP = {
    "name": "shop",
    "type": "service",
    "groups": {
        "web": {
            "driver": "process",
            "command": ["sleep", "1d"],
            "ports": {"http": {}},
            "stop_timeout": "1s",
        }
    },
}
NIGHTLY = {
    "name": "nightly", "type": "cron", "cron": {"schedule": "0 3 1 1 *"},
    "groups": {"x": {"driver": "process", "command": ["true"]}},
}  # fmt: skip
_HOOK = {
    "command": ["true"],
    "user": "root",
    "privileged": True,
    "working_dir": "/srv",
    "env": {"A": "a"},
}
# A job that is generated from the schema is rarely valid, so it seldom gets past the parser. This
# one is valid, and is sent with one value changed at a time.
CONTAINERS = {
    "name": "containers",
    "type": "service",
    "external": ["secret/db-password"],
    "groups": {
        "db": {
            "image": "busybox",
            "internal": True,
            "networks": ["back"],
            "network_aliases": ["back:sql"],
            "ingress": ["db.example.com/api"],
            "ingress_image_port": True,
            "ingress_tls": True,
            "ingress_sticky_cookie": "task",
            "middlewares": [
                {
                    "sites": ["db.example.com/api"],
                    "redirect_from": "/old/(.*)",
                    "redirect_to": "/new/${1}",
                    "redirect_permanent": True,
                    "strip_prefixes": ["/api"],
                    "request_headers": {"X-Tier": "gold"},
                    "response_headers": {"Server": ""},
                    "compress": True,
                    "allow": ["192.0.2.0/24"],
                }
            ],
            "mounts": [
                {
                    "type": "filesystem",
                    "fs_type": "cifs",
                    "source": "//127.0.0.1/share",
                    "target": "/share",
                    "options": "vers=3.0",
                    "options_secret": "db-password",
                },
                {"type": "volume", "source": "db", "target": "/v", "no_copy": True, "subpath": "a"},
                {"type": "bind", "source": "/srv", "target": "/srv", "options": "rslave"},
                {"type": "tmpfs", "target": "/t", "mode": "0700", "uid": 1, "options": "noatime"},
            ],
        },
        "web": {
            "image": "busybox",
            "networks": ["back"],
            "links": ["db:database"],
            "depends_on": ["db"],
            "depends_on_started": ["db"],
            "templates": True,
            "endpoint_mode": "dnsrr",
            "ports": {
                "rtp": {"target": 10_000, "publish": 10_000, "count": 100, "protocol": "udp"},
                "ftp": {"target": 21, "host": 2_100, "count": 10, "address": "192.0.2.1"},
            },
            "docker": {
                "hostname": "web-{{.Task.Slot}}",
                "new_privileges": True,
                "post_start": [_HOOK],
                "pre_stop": [_HOOK],
            },
        },
        "elastic": {
            "image": "busybox",
            "autoscale": {"min": 2, "max": 4, "cpu": 0.7, "scale_down_after": "1m"},
        },
    },
}
JOB_OPERATIONS = ("POST /v1/jobs", "POST /v1/jobs/validate", "POST /v1/jobs/plan")
# Names of existing resources, keyed by the preceding URL path segment. Random names are tried too.
NAMES = {
    "apps": "fuzzed", "ports": "80",
    "jobs": "shop", "deployments": "shop", "tasks": "shop.web.0", "nodes": "n1",
    "services": "shop.web.http",
    "secrets": "db-password", "configs": "motd", "images": "shop/web", "volumes": "data",
    "volume-operations": "abc123", "notifications": "ops",
}  # fmt: skip


@dataclass
class Target:
    """An agent under test, with a token for each role. `spare` is the id of a disposable token."""

    cluster: TestCluster
    tokens: dict[str, str] = field(default_factory=dict)
    spare: str = ""
    session: requests.Session = field(default_factory=requests.Session)
    is_whole: bool = False

    @property
    def address(self) -> str:
        return f"https://{self.cluster.nodes[0].address}"

    @property
    def ca(self) -> str:
        return str(self.cluster.nodes[0].directory / "ca.crt")

    def ask(self, method: str, path: str, body: Any = ..., status: int = 0) -> Any:
        """Send a request as an operator and return the JSON response.

        Assert that the request succeeds or returns the given status.
        """
        data, headers = None, {"Authorization": f"Bearer {self.tokens['operator']}"}
        if body is not ...:
            data, headers["Content-Type"] = json.dumps(body), "application/json"
        response = self.session.request(
            method,
            self.address + path,
            data=data,
            headers=headers,
            verify=self.ca,
            timeout=REQUEST_TIMEOUT_S,
        )
        assert response.status_code in (200, 201, 202, status), (method, path, response.text)
        return response.json()

    def mend(self) -> None:
        """Restore the resources in NAMES and remove the jobs that fuzzing created."""
        if self.is_whole:
            return
        self.is_whole = True
        for job in self.ask("GET", "/v1/jobs?limit=1000")["items"]:
            if job["name"] not in ("shop", "nightly"):
                self.ask("DELETE", f"/v1/jobs/{job['name']}", status=404)
        self.ask("PUT", "/v1/nodes/n1/drain", None)
        self.ask("PUT", "/v1/nodes/n1/eligibility", {"eligible": True})
        self.ask("PUT", "/v1/secrets/db-password", {"value": "x"})
        self.ask("PUT", "/v1/configs/motd", {"value": "x"})
        self.ask("POST", "/v1/jobs/plan", CONTAINERS)  # check that the job is still valid
        self.ask("POST", "/v1/jobs", NIGHTLY)
        self.ask("POST", "/v1/jobs", SHOP)
        if self.ask("GET", "/v1/jobs/shop")["status"] == "stopped":
            self.ask("POST", "/v1/jobs/shop/start")
        known = {item["id"] for item in self.ask("GET", "/v1/tokens?limit=1000")["items"]}
        if self.spare not in known:
            self.spare = self.ask("POST", "/v1/tokens", {"role": "viewer"})["id"]
        wait_for(
            "the shop is open", lambda: self.ask("GET", "/v1/jobs/shop")["status"] == "running"
        )


@contextlib.contextmanager
def target(directory: Path) -> Iterator[Target]:
    """Yield a single-node cluster to fuzz, so that requests cannot affect other nodes."""
    cluster = TestCluster(directory, {"CUBE_DRIVERS_DOCKER_ENABLED": "off"}, is_secure=True)
    try:
        node = cluster.start(cluster.add("n1"))
        wait_for("the agent is ready", node.is_ready)
        found = Target(cluster)
        found.tokens = {
            "nobody": "",
            "operator": (node.directory / "operator-token").read_text().strip(),
        }
        for role in ("metrics", "viewer", "deployer"):
            found.tokens[role] = found.ask("POST", "/v1/tokens", {"role": role})["token"]
        yield found
    finally:
        cluster.stop()


@dataclass
class Fuzz:
    """A fuzzing run against one target.

    `examples` is the number of requests per operation. They are sent with the least privileged role
    that may use the operation, and the first request is also sent with every other role. With
    `strict`, requests that violate the schema must be rejected. After `run`, `faults` holds each
    operation's first failure and `statuses` counts the response codes.
    """

    at: Target
    examples: int
    seed: int = 0
    strict: bool = False
    faults: dict[str, str] = field(default_factory=dict)
    statuses: Counter[int] = field(default_factory=Counter)
    seconds: float = 0.0

    def run(self, only: str = "") -> None:
        """Fuzz the operations that match the pattern `only`, such as `POST /v1/jobs`."""
        at, started = self.at, time.monotonic()
        schema = schemathesis.openapi.from_dict(at.ask("GET", "/v1/openapi.json"))
        found: Any = schema.get_all_operations()
        operations = [one.ok() for one in found if re.search(only, one.ok().label)]
        for operation in sorted(
            operations, key=lambda one: ("revoke-tokens" in one.path, "rotate-ca" in one.path)
        ):
            at.mend()
            # Make the node ineligible for tasks, so that the commands in generated jobs never run.
            if operation.label in ("POST /v1/jobs", "POST /tasks"):
                at.ask("PUT", "/v1/nodes/n1/eligibility", {"eligible": False})
            at.is_whole = operation.method == "get"
            try:
                with requests.Session() as session:
                    self._ask(operation, session)
            except Exception as error:  # noqa: BLE001 - every error is reported
                parts = error.exceptions if isinstance(error, ExceptionGroup) else [error]
                self.faults[operation.label] = "\n".join(str(one) or repr(one) for one in parts)
        at.is_whole = False
        at.mend()
        self.seconds = time.monotonic() - started

    def _ask(self, operation: Any, session: requests.Session) -> None:
        security = operation.definition.raw["security"]
        required_role = security[0]["token"][0] if security else "nobody"
        roles = list(ROLES)

        @seed(self.seed)
        @settings(
            max_examples=self.examples,
            database=None,
            deadline=None,
            phases=(Phase.generate,),
            suppress_health_check=list(HealthCheck),
        )
        @given(case=_cases(operation, _names(self.at, operation.path)))
        def ask(case: Any) -> None:
            _defuse(case)
            for role in roles:
                self._send(case, session, role, required_role)
            roles[:] = [required_role]

        ask()

    def _send(self, case: Any, session: requests.Session, role: str, required_role: str) -> None:
        token = self.at.tokens[role]
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        response = case.call(
            base_url=self.at.address,
            session=session,
            headers=headers,
            timeout=REQUEST_TIMEOUT_S,
            verify=self.at.ca,
        )
        status = response.status_code
        self.statuses[status] += 1
        checks = [*CHECKS, *([negative_data_rejection] if self.strict else [])]
        case.validate_response(response, checks=checks, headers=headers)
        assert status < 500 or status in TRANSIENT_STATUSES, f"{role} got {status}: {response.text}"
        if role == "metrics" and "format=prometheus" in response.request.url:
            return  # the role may read scrape targets; see test_api_auth.py
        if ROLES.index(role) < ROLES.index(required_role):
            assert status in (401, 403), f"{role} got {status}"
        elif response.request.headers.get("Authorization") == headers.get(
            "Authorization"
        ):  # The fuzzer did not alter the Authorization header.
            assert status not in (401, 403), f"{role} got {status}: {response.text}"


def _cases(operation: Any, known: dict[str, str]) -> st.SearchStrategy[Any]:
    """Return a strategy for valid and invalid requests, with both existing and random names."""
    found = [operation.as_strategy(path_parameters=known) if known else operation.as_strategy()]
    if known:
        found.append(operation.as_strategy())
    if operation.label in JOB_OPERATIONS:
        bodies = _mutations(CONTAINERS)
        found.append(st.builds(operation.Case, body=bodies, media_type=st.just("application/json")))
    with contextlib.suppress(Exception):  # Some operations have no invalid inputs.
        found.append(operation.as_strategy(generation_mode=GenerationMode.NEGATIVE))
    return st.one_of(found)


def _mutations(tree: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for copies of a JSON value in which one scalar is replaced."""
    if isinstance(tree, dict):
        return st.sampled_from(list(tree)).flatmap(
            lambda key: _mutations(tree[key]).map(lambda new: tree | {key: new})
        )
    if isinstance(tree, list):
        return _mutations(dict(enumerate(tree))).map(lambda items: list(items.values()))
    suffixed = st.text(",:=/.%{} \n\0a1", max_size=4).map(lambda end: f"{tree}{end}")
    return st.none() | st.booleans() | st.integers(-1, 70_000) | st.text() | suffixed


def _names(at: Target, path: str) -> dict[str, str]:
    found = {}
    for noun, name in re.findall(r"/([\w-]+)/{(\w+)}", path):
        found[name] = at.spare if noun.endswith("tokens") else NAMES[noun]
    return found


def _defuse(case: Any) -> None:
    """Adjust a generated request so that it neither blocks for minutes nor changes the host."""
    query = case.query if isinstance(case.query, dict) else {}
    for name in ("wait", "min_index"):
        # Replace only valid values, so that invalid ones are still tested.
        if re.fullmatch(r"[0-9.]+\w*", str(query.get(name, ""))):
            query[name] = "0.01" if name == "wait" else 1
    if "index" in query and "wait" not in query:
        query["wait"] = "0.01"
    if case.path.endswith(("/events", "/logs")):
        query["follow"] = 0
    if case.path == "/v1/cluster/settings" and isinstance(case.body, dict):
        # This setting would change the host's interfaces and routes.
        case.body.pop("network", None)
