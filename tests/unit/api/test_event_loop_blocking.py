"""Tests that expensive requests block neither the event loop nor other callers' requests."""

import asyncio
import threading
from collections.abc import Callable

import pytest

from cube.api.errors import Problem
from cube.api.limits.fair_queue import FairQueue
from cube.manager.dry_run import Foreseeable
from cube.model.cluster import ClusterState
from cube.model.diagnostics.dry_run import DryRun
from cube.model.errors import BadConfig
from cube.model.parsing import tree_text
from tests.fakes.cluster import FakeCluster
from tests.fakes.served import read, served
from tests.support.hostile import JSON, TEXTS, TOML, YAML

# Number of event loop iterations that a worker thread waits for. If the loop is blocked, the wait
# never finishes.
TICKS = 100
JOB = {
    TOML: b'name = "a"\ntype = "service"\n[groups.g]\ndriver = "process"\ncommand = ["true"]\n',
    JSON: b'{"name":"a","type":"service","groups":{"g":{"driver":"process","command":["true"]}}}',
    YAML: b"name: a\nservices: {g: {image: nginx}}\n",
}


class Ticker:
    """A counter of event loop iterations. Other threads can call `wait` to block until it advances."""

    def __init__(self) -> None:
        self._enough = threading.Event()

    async def run(self) -> None:
        for _ in range(TICKS):
            await asyncio.sleep(0)
        self._enough.set()

    def wait(self) -> None:
        assert self._enough.wait(20), "the loop stands still"


@pytest.mark.parametrize(("kind", "body"), JOB.items(), ids=JOB)
@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/jobs/validate", "/v1/jobs/plan", "/tasks"])
async def test_event_loop_keeps_running_while_request_body_is_parsed(
    kind: str, body: bytes, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if path == "/tasks" and kind != JSON:
        return
    ticker = Ticker()
    decoded = tree_text.decoded

    # every parser starts by calling the function that this one replaces
    def slow(data: bytes, *limit: int) -> str:
        ticker.wait()
        return decoded(data, *limit)

    monkeypatch.setattr("cube.model.parsing.tree_text.decoded", slow)
    monkeypatch.setattr("cube.compose.yamltext.decoded", slow)
    async with served() as api:
        if path == "/tasks":
            body = b'{"Name": "a", "Image": "nginx"}'
        request = api.client.post(path, data=body, headers={"Content-Type": kind})
        _, answer = await asyncio.gather(ticker.run(), request)
        assert answer.status in (200, 201), await answer.text()


async def test_fair_queue_alternates_between_callers_and_limits_the_backlog_of_each_caller() -> (
    None
):
    queue, order = FairQueue(own_max=3), list[str]()
    begun = asyncio.Event()

    async def ask(caller: str, size: int = 1) -> None:
        async with queue.turn(caller, size):
            order.append(caller)
            begun.set()
            await asyncio.sleep(0)

    async with queue.turn("first"):
        greedy = [asyncio.create_task(ask("greedy")) for _ in range(3)]
        await asyncio.sleep(0)
        with pytest.raises(Problem, match="busy with your earlier requests"):
            await ask("greedy")
        modest = asyncio.create_task(ask("modest"))
        await asyncio.sleep(0)
        assert order == []
    await asyncio.gather(*greedy, modest)
    assert order == ["greedy", "modest", "greedy", "greedy"]
    # an oversized request is accepted if the caller has no other request in the queue
    await ask("greedy", size=100)
    assert order[-1] == "greedy"


async def test_excess_plan_requests_from_one_caller_are_rejected() -> None:
    class SlowCluster(FakeCluster):
        go_on = asyncio.Event()

        async def dry_run(self, state: ClusterState, body: Foreseeable) -> DryRun:
            await self.go_on.wait()
            return await super().dry_run(state, body)

    async with served(cluster_type=SlowCluster) as api:
        headers = {"Content-Type": JSON}
        pending = [
            asyncio.create_task(api.client.post("/v1/jobs/plan", data=JOB[JSON], headers=headers))
            for _ in range(12)
        ]
        rejected = set[asyncio.Task[object]]()
        while len(rejected) < 4:
            done, _ = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED, timeout=20)
            assert done
            rejected |= done
            pending = [task for task in pending if task not in done]
        for task in rejected:
            problem = await read(await task, 503)  # type: ignore[arg-type]
            assert isinstance(problem, dict) and problem["code"] == "overloaded"
        SlowCluster.go_on.set()
        assert [(await task).status for task in pending] == [200] * 8


@pytest.mark.parametrize("name", TEXTS)
async def test_malicious_request_bodies_are_handled_without_hanging_or_server_error(
    name: str,
) -> None:
    """Each request body must be handled within the test timeout.

    Some of these bodies used to take hours to process.
    """
    sent = TEXTS[name]
    async with served() as api:
        request = api.client.post(
            "/v1/jobs/validate", data=sent.body, headers={"Content-Type": sent.type}
        )
        ticker = Ticker()
        _, answer = await asyncio.gather(ticker.run(), request)
        assert answer.status in (200, 400, 422)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("".join(f"[a.b{n}.c.d]\n" for n in range(7_000)), "dots in total"),
        ("a=[" + "1," * 100_001 + "]", "keys, values and lines"),
        ("a=" + "9" * 20_000, "outside quotes"),
    ],
)
def test_toml_that_would_parse_slowly_is_rejected_before_parsing(text: str, words: str) -> None:
    with pytest.raises(BadConfig, match=words):
        tree_text.toml_tree(text.encode())


STRUCTURE: list[tuple[str, Callable[[], object], object]] = [
    ("dots in quotes", lambda: tree_text.toml_tree(b'a = "' + b"." * 30_000 + b'"'), {"a": "." * 30_000}),
    ("quotes in quotes", lambda: tree_text.toml_tree(b'a = """x""y\\"""""'), {"a": 'x""y"""'[:-1]}),
    ("five quotes", lambda: tree_text.toml_tree(b"a = '''x'''''\nb = 1"), {"a": "x''", "b": 1}),
]  # fmt: skip


@pytest.mark.parametrize(("name", "parse", "tree"), STRUCTURE, ids=[one[0] for one in STRUCTURE])
def test_toml_string_contents_do_not_count_towards_structure_limits(
    name: str, parse: Callable[[], object], tree: object
) -> None:
    assert parse() == tree
