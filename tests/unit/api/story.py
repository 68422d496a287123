"""Generates the examples in /v1/openapi.json by calling every route on a small cluster.

The responses come from the real handlers and the real state machine, and are the same on every run.
"""

import contextlib
import json
import re
import tempfile
from pathlib import Path
from typing import Any

import immutables
import msgspec

import cube
from cube.api.openapi.document import EXAMPLES, described, name_of
from cube.api.routes import ROUTES
from cube.api.security.auth import Access
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.diagnostics.explain import Explanation, ExplanationKind, NodeExplanation, Reason
from cube.model.diagnostics.node_gc import Cleaned, DiskSpace, ImageVerdict, OutputVerdict, Waste
from cube.model.ids import TaskId
from cube.model.images.repository import Blob, PushedImage
from cube.model.launch import DriverInfo, LogChunk
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.network.site_traffic import SiteRequest
from cube.model.parsing.addresses import with_host
from cube.model.security.trust import TokenRole
from cube.model.storage.operations import (
    ARCHIVE_TYPE,
    AdvanceVolumeOperation,
    OperationStep,
    VolumeSettings,
    engine_name,
)
from cube.model.storage.verifications import (
    EndVerification,
    RestoreTest,
    Verification,
    VerifyResult,
)
from cube.model.views.volumes import ComposeVolume
from cube.ports.log import Progress
from cube.ports.volumes import CopyProgress, VolumeSnapshot
from tests.fakes.dns_cluster import with_foreign_record
from tests.fakes.failures import failure
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.mesh_cluster import mesh_facts
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.api.ca import init_ca
from tests.support.builders import START_MS, TERM, Machine, World, job_spec, node_facts
from tests.support.site_traffic import attach_traffic
from tests.support.volume_operations import assign_standby, finish_failover, protect, record_round
from tests.unit.api.passing import create_token

VERSION = "0.3.0"  # a fixed version, so that the examples do not change with each release
WEB = {
    "count": 2,
    "image": "nginx:1.27-alpine",
    "ports": {"http": {"target": 80, "publish": 8080}},
    "env": {"DB_PASSWORD": {"secret": "db-password"}},
    "checks": [{"type": "http", "path": "/"}],
    "update": {"canaries": 1},
}
SHOP: dict[str, Any] = {"name": "shop", "type": "service", "groups": {"web": WEB}}
NEWER = SHOP | {"groups": {"web": WEB | {"image": "nginx:1.28-alpine"}}}
BACKUP = {
    "name": "backup",
    "type": "cron",
    "cron": {"schedule": "0 3 * * *"},
    "groups": {
        "dump": {
            "image": "postgres:17",
            "command": ["pg_dumpall", "-f", "/backup/all.sql"],
            "mounts": [{"type": "volume", "source": "backup", "target": "/backup"}],
        }
    },
}
CHAT_DB = {"type": "volume", "source": "chat_db", "target": "/data"}
CHAT = {
    "name": "chat",
    "type": "service",
    "groups": {"db": {"image": "postgres:17", "mounts": [CHAT_DB]}},
}
IMAGE = ImageVerdict(
    id="sha256:" + 64 * "a", names=("nginx:1.26-alpine",), size_bytes=48 << 20, used_at_ms=START_MS
)
OUTPUT = OutputVerdict(driver="docker", task_id=TaskId("5be0c5f1a09d7a3c"))
BOOK_TASK = {
    "ID": "a7aa1d44-08f6-443e-9378-f5884311019e",
    "State": 2,
    "Task": {
        "ID": "bb1d59ef-9fc1-4e4b-a44d-db571eeed203",
        "Name": "hello",
        "Image": "hello:1",
        "Memory": 67108864,
        "ExposedPorts": {"7777/tcp": {}},
        "PortBindings": {"7777/tcp": "7777"},
    },
}

FULL = Reason("memory", "not enough memory", "64 MiB", "20 MiB")
NO_ROOM = Explanation(
    "shop",
    "web",
    (2,),
    ExplanationKind.UNPLACED,
    "1 task cannot be placed: not enough memory on 1 of 1 nodes",
    (),
    (NodeExplanation(node_facts("n1", 1).id, "n1", (FULL,)),),
    ("add a node with 64 MiB of memory free",),
    START_MS,
    cause="not enough memory on 1 of 1 nodes",
)

# The steps run in order, and the first call to each API operation becomes that operation's example.
# Steps that are functions simulate an action by a node or the leader.
STORY: list[Any] = [
    ("GET", "/v1/livez"), ("GET", "/v1/readyz"), ("GET", "/v1/status"), ("GET", "/v1/gossip?limit=1"),
    ("POST", "/v1/cluster/health", {"baseline": {}}),
    ("GET", "/v1/raft"), ("GET", "/v1/nodes?limit=1"), ("GET", "/v1/nodes/n1"),
    ("PUT", "/v1/nodes/n1/labels", {"zone": "a", "disk": "ssd"}),
    ("PUT", "/v1/secrets/db-password", {"value": "correct horse battery staple"}),
    ("POST", "/v1/secrets/db-password/compare", {"value": "hunter2"}),
    ("POST", "/v1/secrets", {"name": "db-user", "value": "shop"}),
    ("PUT", "/v1/configs/nginx.conf", {"value": "worker_processes 2;\n"}),
    ("POST", "/v1/configs", {"name": "motd", "value": "hello"}),
    ("POST", "/v1/jobs/validate", SHOP), ("POST", "/v1/jobs/plan", SHOP), ("POST", "/v1/jobs", SHOP),
    lambda api: run(api, "shop", "web"),
    ("GET", "/v1/jobs?prefix=sh"), ("GET", "/v1/jobs/shop"), ("GET", "/v1/jobs/shop/versions"),
    ("GET", "/v1/jobs/shop/tags"), ("GET", "/v1/tasks?job=shop&limit=1"), ("GET", "/v1/tasks/shop.web.0"),
    ("GET", "/v1/tasks/shop.web.0/stats"), ("GET", "/v1/tasks/shop.web.0/logs?tail=10"),
    lambda api: keep_failure(api, "shop"), ("GET", "/v1/jobs/shop/failures"),
    ("GET", "/v1/jobs/shop/logs?group=web&slot=1&task_tail=1"),
    ("GET", "/v1/jobs/shop/requests"), ("GET", "/v1/jobs/shop/traffic"),
    ("POST", "/v1/tasks/shop.web.0/signal", {"signal": "SIGHUP"}), ("GET", "/v1/nodes/n1/stats"),
    ("GET", "/v1/services"), ("GET", "/v1/services/shop.web.http"),
    ("GET", "/v1/secrets"), ("GET", "/v1/secrets/db-password"), ("GET", "/v1/configs"),
    ("GET", "/v1/configs/nginx.conf"),
    ("GET", "/v1/rebalance"), ("POST", "/v1/rebalance"),
    ("POST", "/v1/nodes/n1/plan", {"action": "drain"}), ("GET", "/v1/forecast"),
    ("GET", "/v1/summary"),
    ("GET", "/v1/nodes/n1/absent"), ("GET", "/v1/jobs/shop/forecast"),
    ("POST", "/v1/jobs", NEWER), lambda api: replace_canary(api),
    ("GET", "/v1/deployments?job=shop&limit=1"), ("GET", "/v1/deployments/shop.v2"),
    ("POST", "/v1/deployments/shop.v2/promote"), ("POST", "/v1/deployments/shop.v2/pause"),
    ("POST", "/v1/deployments/shop.v2/resume"), ("POST", "/v1/deployments/shop.v2/fail"),
    ("POST", "/v1/jobs/shop/scale", {"group": "web", "count": 3}),
    lambda api: api.cluster.explanations.append(NO_ROOM), ("GET", "/v1/jobs/shop/why"),
    ("POST", "/v1/jobs/shop/rollback", {"version": 1}), ("POST", "/v1/jobs/shop/restart"),
    ("POST", "/v1/tasks/shop.web.0/restart"), ("DELETE", "/v1/tasks/shop.web.1"),
    ("POST", "/v1/jobs/shop/tasks", {"group": "web", "command": ["./manage.py", "migrate"]}),
    ("POST", "/v1/jobs/shop/stop"), ("POST", "/v1/jobs/shop/start"), ("GET", "/v1/jobs/shop/belongings"),
    ("GET", "/v1/jobs/shop/pipeline?previews=example.com"),
    ("DELETE", "/v1/jobs/shop"), ("POST", "/v1/jobs/shop/purge", {"version": 0, "keys": ["secret=db"]}),
    ("DELETE", "/v1/secrets/db-user"), ("DELETE", "/v1/configs/motd"),
    ("POST", "/v1/jobs", BACKUP), ("POST", "/v1/jobs/backup/run"), ("GET", "/v1/jobs/backup/runs"),
    lambda api: with_volumes(api),
    ("GET", "/v1/volumes"), ("GET", "/v1/nodes/n1/volumes"), ("DELETE", "/v1/nodes/n1/volumes/old"),
    ("GET", "/v1/nodes/n1/gc"), ("POST", "/v1/nodes/n1/gc"),
    lambda api: push(api),
    ("GET", "/v1/images"), ("GET", "/v1/images/shop/web:2"), ("DELETE", "/v1/images/shop/web:2"),
    ("GET", "/v1/events?follow=0&topic=secret"),
    ("POST", "/v1/tokens", {"role": "deployer", "lifetime": "90d", "description": "pipeline"}),
    ("POST", "/v1/apps/blog", {"action": "grant", "names": ["site=blog.example.com"]}),
    ("GET", "/v1/apps"),
    ("POST", "/v1/notifications", {"name": "phone", "url": "ntfys://ntfy.sh/shop-7f3a9c"}),
    ("POST", "/v1/notifications/phone/test"), ("GET", "/v1/notifications"),
    ("DELETE", "/v1/notifications/phone"), ("GET", "/v1/attention"),
    ("POST", "/v1/sign-in/codes"), ("POST", "/v1/sign-in", {"code": "{made}"}),
    ("GET", "/v1/tokens?limit=1"), ("GET", "/v1/tokens/0000000c"), ("DELETE", "/v1/tokens/0000000a"),
    ("POST", "/v1/cluster/join-tokens", {"lifetime": "1h", "uses": 1}),
    ("GET", "/v1/cluster/join-tokens?limit=1"),
    ("DELETE", "/v1/cluster/join-tokens/{made}"),
    ("GET", "/v1/cluster/settings"), ("PUT", "/v1/cluster/settings", {"rebalance": True}),
    ("POST", "/v1/cluster/rotate-keys"), ("GET", "/v1/cluster/ca"),
    ("PUT", "/v1/nodes/n1/eligibility", {"eligible": False}),
    ("POST", "/v1/nodes/n1/drain/progress", {"seen": {}}),
    ("PUT", "/v1/nodes/n1/drain", {"deadline": "10m"}), lambda api: with_volume_on(api, "n3"),
    lambda api: mark_down(api.world, "n3"), ("DELETE", "/v1/nodes/n3"),
    ("POST", "/v1/volumes/recover", {"name": "wiki_db", "node": "n2"}),
    lambda api: with_backups(api), ("GET", "/v1/nodes/n1/volume-space"),
    ("POST", "/v1/volumes/blog_db/backup"), ("GET", "/v1/volume-operations/{made}"),
    ("POST", "/v1/volume-operations/{made}/cancel"), ("GET", "/v1/volume-operations"),
    ("GET", "/v1/volumes/blog_db/restore?at=2100-01-01T00:00:00Z"),
    ("POST", "/v1/volumes/blog_db/restore", {"snapshot": "5f1c09ab"}), lambda api: finish_restore(api),
    ("GET", "/v1/volumes/blog_db/history"), ("GET", "/v1/volumes/set-aside"),
    lambda api: with_restore_test(api), ("POST", "/v1/volumes/blog/verify"),
    lambda api: finish_restore_test(api), ("GET", "/v1/volumes/blog/verify"),
    lambda api: set_task_network(api, True), ("POST", "/v1/volumes/blog/copies", {"keep": "8h"}),
    ("GET", "/v1/volumes/blog/copies/{made}"), ("DELETE", "/v1/volumes/blog/copies/{made}"),
    lambda api: set_task_network(api, False),
    ("GET", "/v1/volumes/blog_db/move?node=n2"), ("POST", "/v1/volumes/blog_db/move", {"node": "n2"}),
    lambda api: with_lost_home(api), ("GET", "/v1/volumes/mail_db/failover"),
    ("POST", "/v1/volumes/mail_db/failover"), lambda api: finish_failover(api.world),
    lambda api: api.world.do(c.SetNodeStatus(TERM, api.world.state.node_names["n9"], NodeStatus.READY)),
    ("GET", "/v1/volumes/mail/abandoned"), ("GET", "/v1/volumes/mail_db.cube-original@n9/salvage"),
    ("POST", "/v1/volumes/mail_db.cube-original@n9/salvage"), lambda api: mark_down(api.world, "n9"),
    ("POST", "/v1/volumes/mail_db/ack"), ("GET", "/v1/volumes/mail_db/import?size=50331648"),
    ("POST", "/v1/volumes/mail_db/import", {"replace": True}),
    ("POST", "/v1/volume-operations/{made}/archive"), lambda api: finish_import(api),
    ("GET", "/v1/volumes/mail_db/undo"), ("POST", "/v1/volumes/mail_db/undo"),
    lambda api: with_compose_volume(api),
    ("GET", "/v1/nodes/n1/compose-volumes?project=chat&volumes=chat_db"),
    ("POST", "/v1/jobs/prepare?project=chat", CHAT),
    lambda api: with_foreign_record(api.world, "www.example.com", "www"), ("GET", "/v1/dns"),
    ("POST", "/v1/dns/take-over", {"names": {"www.example.com": [{"type": "A", "value": "203.0.113.7"}]}}),
    ("POST", "/v1/raft/transfer", {"node": "n2"}),
    ("POST", "/tasks", BOOK_TASK), ("GET", "/tasks"), ("GET", "/nodes"), ("GET", "/stats"),
    ("POST", "/v1/cluster/revoke-tokens", {"keep": ["0000000b"]}),
    ("POST", "/v1/cluster/rotate-ca", {"reason": "a laptop with a backup was stolen"}),
]  # fmt: skip


def mark_down(world: Machine, node: str) -> None:
    world.do(c.SetNodeStatus(TERM, world.state.node_names[node], NodeStatus.DOWN))


def run(api: Served, job: str, group: str, count: int = 2) -> None:
    for task in api.world.assign(job, group, range(count)):
        api.world.report(task, TaskState.RUNNING, health=Health.HEALTHY, handle="4242")


def keep_failure(api: Served, job: str) -> None:
    job_id = api.world.state.job_names[job]
    api.cluster.failures.kept[failure(job_id=job_id, task_id=OUTPUT.task_id, at_ms=START_MS)] = []


def log_request(api: Served, directory: Path) -> None:
    request = SiteRequest(
        START_MS, "shop.org", "web", "192.0.2.7", "GET", "shop.org", "/cart?", 200, 512, 8.2, "", "curl/8"
    )  # fmt: skip
    attach_traffic(api, directory).loop.log.append(api.world.state.job_names["shop"], [request])


def without_other_nodes(api: Served) -> ClusterState:
    state, here = api.world.state, api.cluster.node_id()
    return msgspec.structs.replace(state, nodes=immutables.Map({here: state.nodes[here]}))


def replace_canary(api: Served) -> None:
    old = next(task for task in api.world.state.tasks.values() if task.name == "shop.web.0")
    api.world.report(old, TaskState.COMPLETED, released=True)
    run(api, "shop", "web", 1)


def with_volume_on(api: Served, node: str, job: str = "wiki") -> None:
    mounts = [{"type": "volume", "source": f"{job}_db", "target": "/data"}]
    db: dict[str, object] = {
        "driver": "docker",
        "image": "postgres:17",
        "ports": {},
        "mounts": mounts,
    }
    api.world.running(job_spec(job, db=db), node)


def with_backups(api: Served) -> None:
    """Put n1 back into service, and give it a volume that has a backup."""
    n1 = api.world.state.node_names["n1"]
    api.world.do(c.SetDrain(n1, None))
    api.world.do(c.SetEligibility(n1, True))
    api.world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:s3.example.com/bucket")))
    with_volume_on(api, "n1", "blog")
    backup = VolumeSnapshot(id=8 * "5f1c09ab", at_ms=START_MS, series={"blog_db": n1})
    copied = CopyProgress(12 << 20, 48 << 20)
    api.shared.volumes = FakeLocalVolumes({"blog_db": 48 << 20}, copied=copied, backups=[backup])


def with_restore_test(api: Served) -> None:
    """Pretend that a test is running, because this cluster has no network that could isolate one."""
    state = api.world.state
    test = RestoreTest(id="0123abcd", node_id=state.node_names["n1"], started_at_ms=state.now_ms)
    storage = msgspec.structs.replace(
        state.storage, verifications={"blog": Verification(running=test)}
    )
    api.world.state = msgspec.structs.replace(state, storage=storage)


def set_task_network(api: Served, is_enabled: bool) -> None:
    """Put n1 in the task network for a few steps, so that the other examples stay simple."""
    replace = msgspec.structs.replace
    state = api.world.state
    node = state.nodes[state.node_names["n1"]]
    mesh = (mesh_facts("n1") if is_enabled else node_facts("n1", 1)).mesh
    node = replace(node, number=int(is_enabled), facts=replace(node.facts, mesh=mesh))
    settings = replace(state.settings, network=replace(state.settings.network, enabled=is_enabled))
    api.world.state = replace(state, settings=settings, nodes=state.nodes.set(node.id, node))


def finish_restore_test(api: Served) -> None:
    result = VerifyResult(backup_at_ms=START_MS, checked=("db",))
    api.world.do(EndVerification("blog", "0123abcd", result))


def with_lost_home(api: Served) -> None:
    """Add a node that is down, with a volume whose standby is on n1."""
    api.world.do(c.RegisterNode(node_facts("n9", 9)))
    with_volume_on(api, "n9", "mail")
    protect(api.world, "mail")
    record_round(api.world, assign_standby(api.world, "n9", "n1", "mail_db").id)
    mark_down(api.world, "n9")


def finish_restore(api: Served) -> None:
    (operation,) = api.world.state.storage.active()
    api.world.do(AdvanceVolumeOperation(operation.id, OperationStep.DONE))
    assert isinstance(api.shared.volumes, FakeLocalVolumes)
    api.shared.volumes.sizes[engine_name("blog_db", operation.id)] = 48 << 20


def finish_import(api: Served) -> None:
    api.world.do(
        AdvanceVolumeOperation(api.world.state.storage.active()[-1].id, OperationStep.DONE)
    )


def with_compose_volume(api: Served) -> None:
    known = api.world.state.nodes[api.cluster.node_id()].facts
    drivers = known.drivers | {"docker": DriverInfo("docker", True, attributes={"version": "28"})}
    api.world.do(c.RegisterNode(msgspec.structs.replace(known, drivers=drivers)))
    api.shared.volumes = FakeLocalVolumes(left_by_compose=[ComposeVolume(name="chat_db")])


def with_volumes(api: Served) -> None:
    """Add a volume used by the cron run's task, an unused volume and some garbage to collect."""
    state = api.world.state
    child = next(job for job in state.jobs.values() if job.parent and not job.one_off)
    placement = c.GroupPlacement(child.id, child.version, "dump", (0,), (0,), ((),))
    api.world.do(c.ApplyPlan(TERM, "run", (state.node_names["n1"],), (placement,)))
    api.local_tasks.volumes |= {"backup": True, "old": True}
    room = DiskSpace(total_bytes=100 << 30, free_bytes=12 << 30)
    waste = Waste(
        images=(IMAGE,),
        outputs=(OUTPUT,),
        path="/var/lib/docker",
        room=room,
        room_wanted_bytes=20 << 30,
    )
    api.node_gc.found = waste
    api.node_gc.answers.append(Cleaned(images=(IMAGE,), outputs=(OUTPUT,), freed_bytes=48 << 20))


def push(api: Served) -> None:
    digest = "sha256:" + 64 * "b"
    image = PushedImage(
        digest=digest, media_type="m", platforms=("linux/amd64",), blobs=(Blob(digest, 48 << 20),)
    )
    api.world.do(c.PushImage("shop/web", "2", image, 10), actor="token:0000000b")


def operation(method: str, path: str) -> str:
    """Return the OpenAPI operation id for this request."""
    for route in described(ROUTES):
        pattern = re.sub(r"{\w+:([^}]+)}", r"\1", route.path)
        pattern = re.sub(r"{\w+}", "[^/]+", pattern)
        if route.method == method and re.fullmatch(pattern, path.partition("?")[0]):
            return name_of(route)
    raise AssertionError(f"no route for {method} {path}")


async def run_steps(*, is_behind: bool = False) -> dict[str, Any]:
    """Run all steps and return each operation's request body, status and response.

    The result has the same format as examples.json. If `is_behind` is True, the node handles every
    write using a stale copy of the initial state.
    """
    facts = [
        node_facts(
            f"n{number}",
            number,
            version=cube.__version__,
            http_address=f"10.0.0.{number}:7700",
            raft_address=f"10.0.0.{number}:7701",
            gossip_address=f"10.0.0.{number}:7702",
        )
        for number in (1, 2, 3)
    ]
    examples: dict[str, Any] = {}
    created_id = ""
    world = World(*facts)
    async with (
        served(world, access=Access(tokens=True)) as api,
        contextlib.AsyncExitStack() as stack,
    ):
        init_ca(api)
        for role in TokenRole:
            api.world.do(create_token(role))
        api.local_tasks.chunks = [LogChunk("stdout", b"GET / 200\n", START_MS)]
        api.cluster.seen = tuple(
            Progress(one.raft_address, match_index=12, lag=0, silent_ms=200) for one in facts[1:]
        )
        beginning = api.world.state
        for number, step in enumerate(STORY):
            if callable(step):
                step(api)
                continue
            method, path, *body = step
            path = path.replace("{made}", created_id)
            body = [{**one, "code": created_id} if "code" in one else one for one in body]
            reads = method == "GET" or path.partition("?")[0].endswith(("/plan", "/prepare"))
            api.cluster.behind = beginning if is_behind and not reads else None
            if path.endswith(("/failures", "/requests")):  # these ask nodes that do not exist
                api.cluster.behind = without_other_nodes(api)
            if path.endswith("/requests"):
                log_request(api, Path(stack.enter_context(tempfile.TemporaryDirectory())))
            if path.endswith("/move?node=n2"):  # a move asks its target for the free space
                second = await stack.enter_async_context(served(world, "n2"))
                second.shared.volumes = FakeLocalVolumes()
            example = await ask(api, f"step-{number}", method, path, *body)
            if path.endswith(("tokens", "codes", "/backup", "/import", "/copies")):
                created_id = example["answer"].get("id") or example["answer"].get("code", "")
            examples.setdefault(operation(method, path), example)
        # the examples for these operations contain random secrets
        for name in ("make_code", "sign_in"):
            text = json.dumps(examples[name])
            examples[name] = json.loads(re.sub(r'("code"|"token"): "[^"]+"', r'\1: "…"', text))
        text = json.dumps(examples).replace(api.address, "10.0.0.1:7700")
        n2 = world.state.nodes[world.state.node_names["n2"]]
        text = text.replace(with_host(api.address, "10.0.0.1"), "10.0.0.1:7700")
        text = text.replace(n2.facts.http_address, "10.0.0.2:7700")
    return dict(sorted(json.loads(text.replace(f'"{cube.__version__}"', f'"{VERSION}"')).items()))


async def ask(api: Served, key: str, method: str, path: str, *body: Any) -> dict[str, Any]:
    headers = bearer(IDS["operator"]) | {"Idempotency-Key": key}
    sent = {"json": body[0]} if body else {}
    if path.endswith("/archive"):
        headers["Content-Type"], sent = ARCHIVE_TYPE, {"data": bytes(1024)}
    async with api.client.request(method, path, headers=headers, **sent) as response:
        data = await response.read()
        assert response.status < 300, (method, path, response.status, data)
        example: dict[str, Any] = {"body": body[0]} if body else {}
        if data:
            example["status"] = response.status
            example["answer"] = mask_random_values(DECODERS[response.content_type](data))
        return example


def first_event(data: bytes) -> dict[str, str]:
    """Return the fields of the first event in a server-sent event stream."""
    lines = data.decode().partition("\n\n")[2].partition("\n\n")[0].splitlines()
    return dict(line.split(": ", 1) for line in lines)


DECODERS: dict[str, Any] = {
    "application/json": msgspec.json.decode,
    "text/plain": bytes.decode,
    "application/x-ndjson": bytes.decode,
    "text/event-stream": first_event,
}


def mask_random_values(answer: Any) -> Any:
    """Replace values derived from random keys with fixed placeholders."""
    if isinstance(answer, dict):
        if "certificates" in answer:
            answer |= {"id": "9f2c61d07a3be458", "certificates": "-----BEGIN CERTIFICATE-----\n…"}
        if str(answer.get("token", "")).startswith("CUBE-"):
            answer["token"] = "CUBE-1-…"
    return answer


def write(examples: dict[str, Any], path: Path = EXAMPLES) -> None:
    path.write_text(json.dumps(examples, indent=1, ensure_ascii=False) + "\n")
