"""Attacks by a viewer or a deployer, using only requests that their role allows."""

import contextlib
import http.client
import json
import threading

from tests.security.rig import REQUEST_TIMEOUT_S, Target
from tests.security.table import attack

# a backtracking regex engine takes exponential time to match this pattern against a 36-character id
CATASTROPHIC_REGEX = "^([0-9a-f-]+)+!$"
CONCURRENT_REQUESTS = 12
STREAMS = 300
ENTRIES = 8_000


def job_with_slow_regex(name: str) -> dict[str, object]:
    """Return a job whose placement constraint uses a regex with catastrophic backtracking."""
    constraint = {"attribute": "node.id", "operator": "matches", "value": CATASTROPHIC_REGEX}
    group = {"driver": "process", "command": ["true"], "placement": {"constraints": [constraint]}}
    return {"name": name, "type": "service", "groups": {"a": group}}


def hostile_bodies() -> dict[str, tuple[str, bytes]]:
    """Return a mapping from names to hostile (media type, body) pairs.

    Each body is expensive to parse and close to the size limit.
    """
    dotted = ".".join("abcdefghijklmnopqrstuvwxyz")
    anchors = "".join(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]\n" for n in range(1, 30))
    return {
        "dotted keys": (
            "application/toml",
            "\n".join(f"a{n}.{dotted}=1" for n in range(ENTRIES)).encode(),
        ),
        "dotted headers": (
            "application/toml",
            "\n".join(f"[a.b{n}.c.d.e.f.g]" for n in range(25_000)).encode(),
        ),
        "arrays in arrays": ("application/toml", b"a = " + b"[" * 200_000),
        "JSON in JSON": ("application/json", b"[" * 250_000),
        "objects in objects": ("application/json", b'{"a":' * 50_000),
        "YAML that refers to itself": (
            "application/yaml",
            f"a0: &a0 [x]\n{anchors}services: *a29\n".encode(),
        ),
        "YAML in YAML": ("application/yaml", b"[" * 200_000),
        "variables in variables": (
            "application/yaml",
            b"services: {a: {image: '" + b"${A:-" * 40_000 + b"'}}",
        ),
        "unknown keys": (
            "application/json",
            json.dumps({"name": "x", **{f"nam{n}": 1 for n in range(20_000)}}).encode(),
        ),
        "long words": (
            "application/json",
            json.dumps({"name": "x", "type": "s" * 200_000}).encode(),
        ),
        "many groups": (
            "application/json",
            json.dumps(
                {"name": "x", "type": "service", "groups": {f"g{n}": {} for n in range(20_000)}}
            ).encode(),
        ),
    }


@attack("a viewer", "hang a node by passing a catastrophic regex to `cube plan`")
def slow_regex_in_plan(target: Target) -> str:
    node = target.nodes[0]
    with target.watched(node) as observed:
        status, _ = target.ask("viewer", "POST", "/v1/jobs/plan", job_with_slow_regex("p"))
    return f"answered {status}; others waited {observed.slowest_ms} ms at most"


@attack("a deployer", "hang each leader in turn by passing such a regex to `cube run`")
def slow_regex_in_job(target: Target) -> str:
    leader = target.cluster.leader()
    with target.watched(leader) as observed:
        status, content = target.ask("deployer", "POST", "/v1/jobs", job_with_slow_regex("picky"))
        assert status in (201, 422), content
        if status == 201:
            target.request_json("viewer", "GET", "/v1/jobs/picky/why")
            target.remove("picky")
    assert target.cluster.leader() is leader
    return f"answered {status}; the leader did not change, others waited {observed.slowest_ms} ms at most"


@attack("a viewer", "overload a node with slow-to-parse job files, twelve at a time")
def expensive_job_files(target: Target) -> str:
    node, statuses = target.nodes[0], []
    bodies = hostile_bodies()

    def send(name: str) -> None:
        kind, body = bodies[name]
        with contextlib.suppress(OSError, http.client.HTTPException):
            answer = target.ask("viewer", "POST", "/v1/jobs/validate", body, node, kind)
            statuses.append((name, answer[0]))

    with target.watched(node) as observed:
        for name in bodies:
            threads = [
                threading.Thread(target=send, args=(name,)) for _ in range(CONCURRENT_REQUESTS)
            ]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join(4 * REQUEST_TIMEOUT_S)
    wrong = [(name, status) for name, status in statuses if status == 200 or status == 500]
    assert not wrong, wrong
    return f"{len(bodies)} kinds, {len(statuses)} answers; others waited {observed.slowest_ms} ms at most"


@attack("a viewer", "use up the event streams of all other users")
def exhaust_event_streams(target: Target) -> str:
    node, taken = target.nodes[0], 0
    with contextlib.ExitStack() as stack:
        headers = {"Authorization": f"Bearer {target.tokens['viewer']}"}
        for _ in range(STREAMS):
            connection = stack.enter_context(contextlib.closing(target.connect(node)))
            with contextlib.suppress(OSError, http.client.HTTPException):
                connection.request("GET", "/v1/events", headers=headers)
                taken += connection.getresponse().status == 200
        for who in ("deployer", "operator"):
            with contextlib.closing(target.connect(node)) as connection:
                headers = {"Authorization": f"Bearer {target.tokens[who]}"}
                connection.request("GET", "/v1/events", headers=headers)
                status = connection.getresponse().status
                assert status == 200, f"{who}: {status} after {taken} streams of a viewer"
    return f"{taken} of {STREAMS} opened; others still got theirs"


@attack("a viewer", "learn the value of a secret")
def read_secret_value(target: Target) -> str:
    secret = "eleven-owls-at-noon"
    target.request_json("deployer", "PUT", "/v1/secrets/owls", {"value": secret})
    checked = 0
    for path in (
        "/v1/secrets",
        "/v1/secrets/owls",
        "/v1/jobs",
        "/v1/tasks",
        "/v1/events?tail=1000&follow=0",
        "/v1/status",
        "/metrics",
        "/v1/configs",
        "/v1/configs/owls/value",
        "/v1/secrets/owls/value",
    ):
        for node in target.nodes:
            _, content = target.ask("viewer", "GET", path, node=node)
            checked += 1
            assert secret.encode() not in content, path
    for node in target.nodes:
        for file in node.directory.rglob("*"):
            if file.is_file():
                assert secret.encode() not in file.read_bytes(), file
    return f"not in any of {checked} responses or in any agent's files"
