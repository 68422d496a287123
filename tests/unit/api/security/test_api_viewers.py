"""Tests that a viewer's token changes nothing, and reads no variable's value.

A marker is planted in every confidential field of a job. A real worker then fails to run that job
in several ways, and the real API serves the result.
"""

import contextlib
import itertools
import json
import re
import threading
import typing
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from cube.api.call import Route
from cube.api.routes import ROUTES
from cube.api.security import viewer_scope
from cube.api.security.viewer_scope import ViewerStates, hidden_spec
from cube.cli.files.job_files import JobFiles, read_job
from cube.jobfile.read import parse_tree
from cube.jobfile.render import render
from cube.model import commands as c
from cube.model.cluster import ClusterState
from cube.model.deployment import DeploymentAction
from cube.model.diagnostics.explain import Explanation
from cube.model.errors import DriverFailed
from cube.model.ids import NodeId, TaskId
from cube.model.job import Hook, JobSpec
from cube.model.launch import ExecResult, Launch
from cube.model.lifecycle import Health
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.trust import TokenRole
from cube.model.sessions import ExecOrder, program_of
from cube.model.storage.stored_values import StoredKind
from cube.scheduler.why.explain import explain
from tests.fakes import worker_world
from tests.fakes.cluster import FakeCluster
from tests.fakes.driver import FakeDriver
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.builders import Machine, World, job_spec
from tests.support.command_line import cube
from tests.support.virtual_time import VirtualClock
from tests.unit.api.passing import create_token, forwarding_access

pytestmark = pytest.mark.promise("P4")

CONFIDENTIAL = """
    JobSpec.meta JobSpec.confidential VolumeOptions.before GroupSpec.command GroupSpec.entrypoint
    GroupSpec.env CheckSpec.path CheckSpec.command Hook.command Hook.env DockerOptions.labels
    Middleware.redirect_from Middleware.redirect_to Middleware.request_headers
    Middleware.response_headers
""".split()  # noqa: SIM905
# Names, addresses and settings. A password in a mount's options must be in `options_secret`.
PUBLIC = {
    "JobSpec": "name groups volumes external",
    "CronSpec": "schedule timezone",
    "GroupSpec": """image user working_dir stop_signal depends_on depends_on_started
        depends_on_restart ports aliases
        networks ingress env_services network_aliases links ingress_sticky_cookie own_sites""",
    "SecretRef": "secret",
    "PortSpec": "address",
    "MountSpec": "target source copy_to fs_type options options_secret subpath",
    "CheckSpec": "name port",
    "Hook": "user working_dir",
    "DockerOptions": """network_mode cap_add cap_drop devices gpus security_opt dns extra_hosts hostname
        pull registry_secret sysctls group_add dns_opt dns_search domainname device_cgroup_rules pid ipc
        uts cgroup userns_mode volumes platform""",
    "Ulimit": "name",
    "Placement": "spread_over",
    "Constraint": "attribute value",
    "Affinity": "attribute value",
    "Middleware": "sites strip_prefixes allow",
    "BasicAuth": "secret user_header",
}
MARKER = re.compile(r"MARK-[\w.]+")
APP_VIEWER = "000000aa"
HOOKS = [{"command": ["x"], "env": {"A": "x"}}]
STEP = {"redirect_from": "^/a", "redirect_to": "/b"}
STEP_HEADERS = {"request_headers": {"X-A": "x"}, "response_headers": {"X-A": "x"}}
WEB = {
    "image": "nginx:1",
    "command": ["x"],
    "entrypoint": ["x"],
    "env": {"A": "x"},
    "ports": {"http": {"target": 80}},
    "ingress": ["shop.example.com"],
    "middlewares": [STEP | STEP_HEADERS],
    "mounts": [{"type": "volume", "source": "data", "target": "/data"}],
    "checks": [
        {"name": "get", "type": "http", "path": "/x", "interval": "1s", "on_failure": "ignore"},
        {"name": "run", "type": "exec", "command": ["x"], "interval": "1s", "on_failure": "ignore"},
    ],
    "docker": {"labels": {"a": "x"}, "post_start": HOOKS, "pre_stop": HOOKS},
}
SHOP = {
    "name": "shop",
    "type": "service",
    "meta": {"a": "x"},
    "confidential": ["x"],
    "groups": {"web": WEB},
    "volumes": {"data": {"before": ["x"]}},
}


def string_fields(kind: Any, field: str = "") -> Iterator[str]:
    """Yield `Struct.field` for each field under this type that holds strings, even as keys."""
    if kind is str:
        yield field
    elif isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        for one in msgspec.structs.fields(kind):
            yield from string_fields(one.type, f"{kind.__name__}.{one.name}")
    for inner in typing.get_args(kind):
        yield from string_fields(inner, field)


def planted(value: Any, suffix: str = "", field: str = "") -> Any:
    """Return the value with a marker in each string of its confidential fields."""
    match value:
        case msgspec.Struct():
            kind, fields = type(value).__name__, msgspec.structs.asdict(value).items()
            return replace(value, **{k: planted(v, suffix, f"{kind}.{k}") for k, v in fields})
        case tuple():
            return tuple(planted(inner, suffix, field) for inner in value)
        case dict():
            return {key: planted(inner, suffix, field) for key, inner in value.items()}
        case str() if field in CONFIDENTIAL and value not in ("", "/"):
            return f"{'/' if value[0] == '/' else ''}MARK-{field}{suffix}"
        case _:
            return value


def test_every_string_field_of_a_job_is_classified_as_public_or_confidential() -> None:
    public = [f"{kind}.{field}" for kind, fields in PUBLIC.items() for field in fields.split()]
    assert sorted(set(string_fields(JobSpec))) == sorted([*public, *CONFIDENTIAL])


def test_hidden_job_is_a_valid_job_file() -> None:
    world = World()
    for suffix in ("1", "2"):
        world.submit(planted(parse_tree(SHOP), suffix))
    [job] = ViewerStates().of(world.state).jobs.values()
    assert [parse_tree(render(one.spec)) for one in job.versions] == [v.spec for v in job.versions]


def test_hidden_versions_differ_exactly_where_the_real_ones_do() -> None:
    world = World()
    for count, password in enumerate(("one", "two", "two", "one"), 1):
        world.submit(job_spec(web={"count": count, "env": {"A": password, "B": "same"}}))
    [real], [shown] = world.state.jobs.values(), ViewerStates().of(world.state).jobs.values()
    for pair in itertools.combinations((1, 2, 3, 4), 2):
        assert shown.same_container("web", *pair) == real.same_container("web", *pair)
    assert shown.versions[1].spec.groups["web"].env == {"A": "(hidden-2)", "B": "(hidden)"}


def test_only_jobs_that_have_changed_are_hidden_again() -> None:
    world, states = World(), ViewerStates()
    for name in ("bank", "blog", "shop"):
        world.submit(job_spec(name))
    first = states.of(world.state)
    world.assign("shop", "web", [0])
    assert states.of(world.state).jobs is states.of(world.state).jobs
    world.do(c.DeleteJob("blog"))
    world.submit(job_spec("shop", web={"count": 2}))
    second = states.of(world.state)
    assert second.job_named("bank") is first.job_named("bank")
    assert second.jobs == ViewerStates().of(world.state).jobs


async def test_jobs_of_a_large_cluster_are_hidden_on_a_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    real, threads = ViewerStates.of, []

    def of(self: ViewerStates, state: ClusterState) -> ClusterState:
        threads.append(threading.current_thread())
        return real(self, state)

    monkeypatch.setattr(ViewerStates, "of", of)
    monkeypatch.setattr(viewer_scope, "INLINE_JOBS_MAX", 0)
    async with served(access=forwarding_access()) as api:
        api.world.do(create_token(TokenRole.VIEWER))
        api.world.submit(job_spec())
        for _ in range(2):
            await api.get("/v1/jobs", 200, **bearer(IDS["viewer"]))
    assert [one is threading.current_thread() for one in threads] == [False, True]


class ExplainingCluster(FakeCluster):
    def explain(self, state: ClusterState, job: str) -> list[Explanation]:
        return explain(state, state.now_ms, job)


@pytest.fixture
def troubled(monkeypatch: pytest.MonkeyPatch) -> worker_world.World:
    """Return a node whose checks, hooks and starts have failed, and have quoted their variables."""
    real_start = FakeDriver.start
    quoted = "said MARK-GroupSpec.env and MARK-JobSpec.confidential"

    async def start(self: FakeDriver, launch: Launch) -> Any:
        if launch.group == "broken":
            raise DriverFailed("refused", f"the engine {quoted}", transient=False)
        return await real_start(self, launch)

    async def execute(*_: object) -> ExecResult:
        return ExecResult(1, f"the check {quoted}".encode())

    async def run_hook(_: object, _id: TaskId, _n: int, hook: Hook, _ms: int) -> ExecResult:
        return ExecResult(1, f"the hook {quoted} and {hook.env['A']}".encode())

    for name, method in {"start": start, "execute": execute, "run_hook": run_hook}.items():
        monkeypatch.setattr(FakeDriver, name, method, raising=False)
    found = []

    async def scenario(world: worker_world.World) -> None:
        states, spec = world.states, planted(parse_tree(SHOP))
        hooked = replace(spec.groups["web"], mounts=(), ingress=())
        plain = replace(hooked, docker=replace(hooked.docker, post_start=()))
        get, run = (replace(plain, checks=(check,)) for check in plain.checks)
        groups = {"get": get, "run": run, "hooked": hooked, "broken": plain}
        node = worker_world.CLUSTER, worker_world.NODE
        world.beside["docker"] = FakeDriver(*node, world.host, VirtualClock())
        await world.restart_agent()
        world.prober.bad = {80, 20_000}
        states.do(ChangeApp("shop", AppAction.GRANT, ("allow=labels", "site=shop.example.com")))
        states.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop", "config=conf", "volume=data")))
        states.submit(planted(spec, ".old"))
        states.submit(replace(spec, groups=spec.groups | groups))
        tasks = [task.id for name in groups for task in states.assign("shop", name, [0], "a")]
        await world.until(lambda: all(world.task(id_).message for id_ in tasks))
        await world.until(
            lambda: all(world.task(id_).health is Health.UNHEALTHY for id_ in tasks[:2])
        )
        await world.pass_ms(60_000)
        # A running rollout would still be waiting for the checks, instead of reporting them.
        states.do(c.SteerDeployment("shop", 2, DeploymentAction.PAUSE))
        words = ("run", "MARK-one.off")
        states.do(
            c.StartOneOff(
                job="shop",
                group="broken",
                slot=0,
                node_id=NodeId("id-a"),
                task_id=TaskId("0ff"),
                command=words,
                entrypoint=words,
            )
        )
        await world.until(lambda: world.task(TaskId("0ff")).ended)
        for argv in (("mysql", "-pMARK-exec"), ("mysql -pMARK-exec",), ("A=MARK-exec", "mysql")):
            program = program_of(ExecOrder(argv=argv))
            states.do(
                c.NoteExec(
                    task_id=tasks[0],
                    task="t",
                    job="shop",
                    node_id=NodeId("id-a"),
                    attempt=1,
                    program=program,
                )
            )
        states.do(
            c.StoreVersion(StoredKind.CONFIG, "conf", b"MARK-config", 11, is_confidential=True)
        )
        found.append(world)

    worker_world.in_world(scenario)
    return found[0]


@contextlib.asynccontextmanager
async def two_nodes(node: worker_world.World) -> AsyncIterator[list[Served]]:
    """Serve the node's state on that node, and on another one, which has to forward requests."""
    world = Machine(state=node.states.state)
    world.now_ms, world.published = world.state.now_ms, node.states.published
    for role in TokenRole:
        world.do(create_token(role))
    world.do(replace(create_token(TokenRole.VIEWER, id_=APP_VIEWER), app="shop"))
    async with contextlib.AsyncExitStack() as stack:
        apis = [
            await stack.enter_async_context(
                served(world, name, access=forwarding_access(), cluster_type=ExplainingCluster)
            )
            for name in ("a", "b")
        ]
        for api in apis:
            api.cluster.leader, api.clock.wall_ms = "a", world.state.now_ms
        apis[0].cluster.failures = node.failures
        yield apis


def requests_to(route: Route, state: ClusterState) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the path and the options of requests to the route, for each object that it can name."""
    values = {
        "job": ["shop"],
        "task": [*state.tasks, "shop.web.0"],
        "node": ["a"],
        "deployment": ["shop.v1", "shop.v2"],
        "service": ["shop.web.http"],
        "volume": ["data"],
        "name": ["conf"],
    }
    names = re.findall(r"\{(\w+)", route.path)
    queries: list[dict[str, str]] = [{"follow": "0"} if "follow" in route.query else {}]
    for key, value in {"job": "shop", "failed": "only", "edit": "1", "since": "1h"}.items():
        queries += [queries[0] | {key: value}] if key in route.query else []
    if "format" in route.query and route.method == "GET" and "logs" not in route.path:
        queries.append({"format": "prometheus"})
    bodies: list[object] = [None]
    if route.method == "POST":  # a plan lists the old values of whatever differs
        other = SHOP | {"groups": {"other": {"image": "nginx:1"}}, "volumes": {}}
        bodies = [SHOP, other, {"action": "drain"}, {"action": "lose"}]
    for chosen in itertools.product(*(values.get(name, ["x"]) for name in names)):
        path = re.sub(r"\{[^}]*\}", "{}", route.path).format(*chosen)
        for query, body in itertools.product(queries, bodies):
            yield path, {"params": query, "json": body}


async def answers(api: Served, token: str, routes: list[Route]) -> dict[str, str]:
    """Return the headers and bodies of all responses, by route."""
    found: dict[str, str] = {}
    for route in routes:
        found[key := f"{route.method} {route.path}"] = ""
        for path, options in requests_to(route, api.world.state):
            async with api.client.request(
                route.method, path, headers=bearer(token), **options
            ) as got:
                assert got.status != 500, path
                found[key] += f"{got.headers}{(await got.read()).decode(errors='replace')}"
    return found


async def test_no_route_returns_a_marker_to_a_viewer_or_lets_it_change_anything(
    troubled: worker_world.World,
) -> None:
    async with two_nodes(troubled) as apis:
        before = apis[0].world.state
        for api, token in itertools.product(apis, (IDS["viewer"], APP_VIEWER)):
            found = await answers(api, token, list(ROUTES))
            assert {
                key: MARKER.findall(text) for key, text in found.items() if "MARK-" in text
            } == {}
            assert (api.cluster.proposed, api.local_tasks.signals) == ([], [])
            # The failures themselves are shown, including those that the other node keeps.
            for what in (
                "the engine said",
                "the check said",
                "the hook said",
                "GET :80/",
                "ran mysql",
            ):
                assert what in found["GET /v1/tasks"] and what in found["GET /v1/events"], what
            assert "the check said (hidden) and (hidden)" in found["GET /v1/attention"]
            assert "the check said (hidden) and (hidden)" in found["GET /v1/jobs/{job}/why"]
            assert "the hook said" in found["GET /v1/jobs/{job}/failures"]
        assert apis[0].world.state is before


@pytest.mark.parametrize("role", ["deployer", "operator"])
async def test_other_roles_see_every_marker(troubled: worker_world.World, role: str) -> None:
    async with two_nodes(troubled) as (_, api):
        reads = [route for route in ROUTES if route.role == "viewer"]
        found = await answers(api, IDS[role], reads)
    assert set(MARKER.findall(found["GET /v1/jobs/{job}"])) == {
        f"MARK-{one}" for one in CONFIDENTIAL
    }
    for route in ("GET /v1/tasks/{task}", "POST /v1/jobs/plan", "GET /v1/configs/{name}/value"):
        assert "MARK-" in found[route], route


@pytest.mark.parametrize(
    "path", ["plan", "plan?edit=1", "plan?origin=command", "validate", "prepare"]
)
async def test_viewer_gets_the_same_answer_for_a_right_and_a_wrong_guess(path: str) -> None:
    right, wrong = (planted(parse_tree(SHOP), suffix) for suffix in (".right", ".wrong"))
    async with served(access=forwarding_access()) as api:
        for role in TokenRole:
            api.world.do(create_token(role))
        api.world.running(right)
        edits = ("groups.web.env.A", "groups.web.docker.labels.a", "meta.a")
        api.world.do(
            c.SubmitJob(
                replace(right, priority=1),
                api.world.state.job_names["shop"],
                edits=edits,
                origin="api",
            )
        )

        async def answer(role: str, guess: JobSpec) -> str:
            body = render(replace(guess, priority=1))
            async with api.client.post(
                f"/v1/jobs/{path}", json=body, headers=bearer(IDS[role])
            ) as got:
                assert got.status == 200
                return re.sub(r"\.(right|wrong)", "", await got.text())

        assert await answer("viewer", right) == await answer("viewer", wrong)
        if path.startswith("plan"):
            assert await answer("deployer", right) != await answer("deployer", wrong)


async def test_job_that_a_viewer_has_read_cannot_be_deployed() -> None:
    async with served() as api:
        body = render(hidden_spec(parse_tree(SHOP)))
        problem = await api.problem("POST", "/v1/jobs", 422, json=body)
        assert "read with a viewer's token" in str(problem["detail"])


COMPOSE = """
name: pay
services:
  web:
    image: nginx:${TAG}
    command: serve --password ${DB_PASSWORD} --mode ${MODE}
    env_file: prod.env
    volumes: ["./prod.env:/app/.env:ro"]
    configs: [filled, whole, plain]
configs:
  filled: {content: "pin = ${CODE}"}
  whole: {environment: DB_PASSWORD}
  plain: {content: "workers = 1"}
"""


@contextlib.asynccontextmanager
async def deployed(directory: Path) -> AsyncIterator[Any]:
    """Deploy a compose project, and yield the API and a function that runs `cube` as a viewer."""
    (directory / ".env").write_text("DB_PASSWORD=MARK-dotenv\nTAG=1\nMODE=production\nCODE=4711\n")
    (directory / "prod.env").write_text("STRIPE=MARK-env.file\n")
    (directory / "prod.env").chmod(0o644)
    (directory / "compose.yaml").write_text(COMPOSE)
    async with served(access=forwarding_access()) as api:
        for role in (TokenRole.VIEWER, TokenRole.DEPLOYER):
            api.world.do(create_token(role))

        async def run(words: str, role: str = "viewer") -> tuple[int, str]:
            token = bearer(IDS[role])["Authorization"].split()[1]
            done = await cube(api, words, cwd=directory, CUBE_TOKEN=token)
            return done.code, done.out + done.err

        code, text = await run("run --detach compose.yaml", "deployer")
        assert code == 0, text
        yield api, run


async def test_viewer_reads_a_compose_job_but_no_config_that_holds_a_variable(
    tmp_path: Path,
) -> None:
    async with deployed(tmp_path) as (api, run):
        assert api.world.state.job_named("pay").spec.confidential == ("MARK-dotenv",)
        token = bearer(IDS["viewer"])["Authorization"].split()[1]
        shown = await cube(api, "job show pay -o json", cwd=tmp_path, CUBE_TOKEN=token)
        assert json.loads(shown.out)["spec"]["groups"]["web"]["env"] == {"STRIPE": "(hidden)"}
        assert await run("config show pay_plain") == (0, "workers = 1")
        others = [one.name for one in api.world.state.stored.values() if one.name != "pay_plain"]
        assert len(others) == 3
        for name in others:
            code, text = await run(f"config show {name}")
            assert (code, "which viewers cannot read" in text) == (6, True), text
            assert (await run(f"config show {name}", "deployer"))[0] == 0


@pytest.mark.parametrize(
    ("name", "use", "is_confidential"),
    [
        ("sub/.env", "\ninclude: [sub/compose.yaml]", True),
        ("sub/values", "\ninclude: [{path: sub/compose.yaml, env_file: sub/values}]", True),
        ("sub/values", "label_file: sub/values", True),
        ("sub/.env.production", "", True),  # only the application reads it
        ("sub/app.env", "", True),
        ("sub/environment.conf", "", False),
    ],
)
def test_mounted_file_is_confidential_if_it_holds_variables(
    tmp_path: Path, name: str, use: str, is_confidential: bool
) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub/compose.yaml").write_text("services: {db: {image: db}}")
    (tmp_path / name).write_text("PASSWORD=MARK\n")
    (tmp_path / name).chmod(0o644)
    web = f"services:\n  web:\n    image: web\n    volumes: ['./{name}:/a:ro']\n    {use}\n"
    (tmp_path / "compose.yaml").write_text(web)
    [config] = read_job(JobFiles((str(tmp_path / "compose.yaml"),))).to_store
    assert config.is_confidential is is_confidential


async def test_plan_tells_a_viewer_what_it_has_not_compared(tmp_path: Path) -> None:
    async with deployed(tmp_path) as (_, run):
        _, text = await run("plan compose.yaml")
        assert "project pay v1 already matches the file" in text
        assert "a viewer's plan does not compare the values of variables" in text
        assert "config pay_whole too, if the value has changed" in text


def test_config_stays_confidential_in_all_its_versions() -> None:
    world = World()
    marks = []
    for data, is_marked in ((b"a", False), (b"a", True), (b"b", False)):
        world.do(c.StoreVersion(StoredKind.CONFIG, "conf", data, 1, is_confidential=is_marked))
        marks.append(world.state.stored["config/conf"].is_confidential)
    assert marks == [False, True, True]


async def test_refusal_of_a_one_off_names_both_tokens_that_may_run_it(tmp_path: Path) -> None:
    async with deployed(tmp_path) as (_, run):
        code, text = await run("task run --detach pay/web -- true")
        assert code == 6
        assert "an operator's token, or a deployer's token for the job's application" in text
