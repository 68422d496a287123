"""Tests that commands ask for confirmation before destroying or replacing data or running jobs.

Every command and write route must appear in one of the tables below. This forces the author of a
new command or route to classify it.
"""

import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import click
import pytest

from cube.api.routes import ROUTES
from cube.cli.confirm import confirm
from cube.cli.exits import FAILED, USAGE, CommandError
from cube.cli.root import make_root
from cube.client.contexts import Context, Contexts
from cube.model import commands as c
from cube.model.ids import ClusterId
from cube.model.lifecycle import NodeStatus
from cube.model.security.trust import TokenRole
from cube.model.storage.operations import VolumeSettings
from cube.ports.volumes import VolumeSnapshot
from cube.trust.adapters.authority import X509Certificates
from cube.trust.adapters.envelope import seal_envelope
from cube.trust.joining.keyring import first_gossip_key
from tests.fakes.dns_cluster import with_foreign_record
from tests.fakes.keys import NODE_KEYS
from tests.fakes.local_volumes import FakeLocalVolumes
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS
from tests.support.builders import TERM, World, job_spec, node_facts
from tests.support.cli.images import ONE, push
from tests.support.command_line import Done, TerminalInput, cube
from tests.support.data_dirs import make_data_dir
from tests.support.volume_operations import assign_standby, complete, protect, record_round
from tests.unit.api.passing import create_token

# Commands that ask for confirmation, each with arguments that would destroy something in the
# `scene` fixture.
ASKS = {
    "agent uninstall": "--stop-tasks",
    "cluster recover": "--data-dir survivor",
    "cluster rotate-ca": "--detach",
    "config rm": "unused",
    "context rm": "other",
    "cp": "shop.web.0:/etc/passwd existing",
    "dns take-over": "www.example.com",
    "image rm": "shop/web:1",
    "login": "{url} --context other",
    "node drain": "n1 --detach",
    "node rm": "n2",
    "notify rm": "ops",
    "raft snapshot save": "existing",
    "rm": "shop --detach",
    "rollback": "vault --detach",
    "run": "--detach --name shop -- true",
    "secret rm": "unused",
    "token rm": IDS[TokenRole.VIEWER],
    "volume export": "notes existing.tar",
    "volume failover": "posts --timeout 1s",
    "volume import": "notes existing.tar --timeout 1s",
    "volume recover": "lost --empty",
    "volume restore": "posts --timeout 1s",
    "volume rm": "unclaimed",
    "volume undo": "notes --timeout 1s",
}
# Commands that need no confirmation, grouped by the reason why they are safe.
DOES_NOT_ASK = {
    "it only reads": """
        app ls, completion, config ls, config show, config versions, context ls, context show,
        cluster join-token ls, deployment ls, deployment show, deployment watch, events, image ls,
        image show, job convert, job init,
        job ls, job runs, job show, job validate, job versions, logs, node, node ls, node show, plan, ps,
        raft members, raft snapshot inspect, secret ls, secret show, service ls, service resolve, status,
        dns ls, notify ls, task show, token ls, top, ui, version, volume history, volume ls, why""",
    "it only adds, and refuses to overwrite": """
        agent, agent install, cluster join-token, cluster new-secret, debug bundle, dev, job trigger,
        notify add, notify test, token create, volume backup, volume verify""",
    "it refuses a directory that has data, or with --force moves the data aside": """
        cluster restore, raft snapshot restore""",
    # `secret set` asks before it replaces the password of the backup repository.
    "it makes a new version, and the previous one is kept": """
        config set, deployment fail, deployment promote, image push, restart, secret set""",
    "it asks only if it weakens max_loss; test_weakenings.py checks that": """
        cluster settings, node cordon, node label, scale, update""",
    "its only purpose is to stop, move or signal tasks, and their job and volumes stay": """
        rebalance, stop, task restart, task signal, task stop, volume cancel, volume move""",
    "another command undoes it": """
        app assign, app grant, app pipeline,
        app release, app revoke,
        cluster join-token rm, context use, deployment pause, deployment resume,
        node uncordon, node undrain, raft transfer, start""",
    "it removes only caches and keys that Cube replaces by itself": "cluster rotate-keys, node gc",
    "it asks, but needs hosts to get that far; the tests with sshd check that": """
        host add, host reboot, host rebuild, host upgrade""",
    "it asks, although it only adds files; test_cli_salvage.py checks that": "volume salvage",
    "it only ends a warning, and deletes nothing": "volume ack",
    "it only relays the connections of other programs": "port-forward",
    "the user names the program that it runs": "exec, task run",
}
# The API never asks for confirmation, so each destructive route is mapped to the CLI command that
# prompts the user before calling it.
DESTRUCTIVE_ROUTES = {
    "DELETE /v1/configs/{name}": "config rm",
    "DELETE /v1/images/{image:.+}": "image rm",
    "DELETE /v1/jobs/{job}": "rm",
    "DELETE /v1/nodes/{node}": "node rm",
    "DELETE /v1/nodes/{node}/volumes/{name}": "volume rm",
    "DELETE /v1/notifications/{name}": "notify rm",
    "DELETE /v1/secrets/{name}": "secret rm",
    "DELETE /v1/tokens/{name}": "token rm",
    "DELETE /tasks/{task}": "rm",
    "DELETE /v2/{name}/blobs/{digest}": "image rm",
    "DELETE /v2/{name}/manifests/{reference}": "image rm",
    "POST /tasks": "run",
    "POST /v1/cluster/revoke-tokens": "cluster rotate-ca",
    "POST /v1/cluster/rotate-ca": "cluster rotate-ca",
    "POST /v1/dns/take-over": "dns take-over",
    "POST /v1/jobs": "run",
    "POST /v1/jobs/{job}/purge": "rm",
    "POST /v1/jobs/{job}/rollback": "rollback",
    "POST /v1/volumes/recover": "volume recover",
    "POST /v1/volumes/{volume}/failover": "volume failover",
    "POST /v1/volumes/{volume}/import": "volume import",
    "POST /v1/volume-operations/{operation}/archive": "volume import",
    "POST /v1/volumes/{volume}/restore": "volume restore",
    "POST /v1/volumes/{volume}/undo": "volume undo",
    "PUT /v1/nodes/{node}/drain": "node drain",
}
# Routes used by the commands in DOES_NOT_ASK.
HARMLESS_ROUTES = """
    DELETE /v1/cluster/join-tokens/{name}, DELETE /v1/tasks/{task}, POST /v1/cluster/join-tokens,
    POST /v1/apps/{name}, POST /v1/notifications, POST /v1/notifications/{name}/test,
    POST /v1/cluster/rotate-keys, POST /v1/configs, POST /v1/deployments/{deployment}/fail,
    POST /v1/deployments/{deployment}/pause, POST /v1/deployments/{deployment}/promote,
    POST /v1/deployments/{deployment}/resume, POST /v1/jobs/plan, POST /v1/jobs/validate,
    POST /v1/jobs/prepare, POST /v1/jobs/{job}/restart, POST /v1/jobs/{job}/run, POST /v1/jobs/{job}/tasks,
    POST /v1/jobs/{job}/scale, POST /v1/jobs/{job}/start, POST /v1/jobs/{job}/stop,
    POST /v1/nodes/{node}/gc, POST /v1/nodes/{node}/plan, POST /v1/nodes/{node}/drain/progress,
    POST /v1/raft/snapshot, POST /v1/raft/transfer, POST /v1/rebalance, POST /v1/cluster/health,
    POST /v1/secrets, POST /v1/secrets/{name}/compare, POST /v1/sign-in, POST /v1/sign-in/codes,
    POST /v1/tasks/{task}/restart, POST /v1/tasks/{task}/signal, POST /v1/tokens, PUT /v1/cluster/settings,
    PUT /v1/configs/{name}, PUT /v1/nodes/{node}/eligibility, PUT /v1/nodes/{node}/labels,
    PUT /v1/secrets/{name}, PUT /v2/{name}/manifests/{reference}, POST /v2/{name}/blobs/uploads/,
    PATCH /v2/{name}/blobs/uploads/{upload}, PUT /v2/{name}/blobs/uploads/{upload},
    DELETE /v2/{name}/blobs/uploads/{upload}, POST /v1/volumes/{volume}/move,
    POST /v1/volumes/{volume}/backup, POST /v1/volume-operations/{operation}/cancel,
    POST /v1/volumes/{volume}/verify, POST /v1/volumes/{volume}/copies,
    DELETE /v1/volumes/{volume}/copies/{copy},
    POST /v1/volumes/{volume}/ack, POST /v1/volumes/{volume}/salvage, POST /v1/volumes/{volume}/export"""


def names_in(text: str) -> list[str]:
    return [name.strip() for name in text.split(",")]


def every_command(group: click.Group, prefix: str = "") -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from every_command(command, f"{prefix}{name} ")
        if not isinstance(command, click.Group) or command.invoke_without_command:
            yield prefix + name


def test_every_command_is_classified_as_either_destructive_or_harmless() -> None:
    classified = [*ASKS, *(name for text in DOES_NOT_ASK.values() for name in names_in(text))]
    assert sorted(classified) == sorted(every_command(make_root()))


def test_every_write_route_is_classified_as_either_destructive_or_harmless() -> None:
    writing = [
        f"{route.method} {route.path}"
        for route in ROUTES
        if route.method not in ("GET", "HEAD", "OPTIONS")
        and not route.path.startswith("/v1/internal/")
    ]
    classified = [*DESTRUCTIVE_ROUTES, *names_in(HARMLESS_ROUTES)]
    assert sorted(classified) == sorted(writing)
    assert set(DESTRUCTIVE_ROUTES.values()) <= ASKS.keys()


@dataclass
class Scene:
    api: Served
    directory: Path

    async def run(self, line: str) -> Done:
        arguments = line.format(url=f"http://{self.api.address}").split()
        return await cube(
            self.api, *arguments, cwd=self.directory, XDG_CONFIG_HOME=str(self.directory)
        )

    def contents(self) -> object:
        """Return a snapshot of all state, volumes and files that a command could change."""
        files = {
            path: path.read_bytes()
            for path in self.directory.rglob("*")
            if path.is_file() and path.name != "lock"
        }
        return self.api.world.state.index, dict(self.api.local_tasks.volumes), files


def database(volume: str) -> dict[str, object]:
    mounts = [{"type": "volume", "source": volume, "target": "/data"}]
    return {"driver": "docker", "image": "db", "ports": {}, "mounts": mounts}


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    """Yield a cluster in which n1 is up, n2 is down and n3 has been removed.

    Each node has a volume, and that of n1 has been restored.
    """
    world = World(*(node_facts(f"n{number}", number) for number in (1, 2, 3)))
    world.running(job_spec("shop"), "n1")
    world.running(job_spec("pad", db=database("notes")), "n1")
    world.running(job_spec("blog", db=database("posts")), "n2")
    world.running(job_spec("wiki", db=database("lost")), "n3")
    protect(world, "blog")
    record_round(world, assign_standby(world, "n2", "n1", "posts").id)
    for name in ("n2", "n3"):
        world.do(c.SetNodeStatus(TERM, world.state.node_names[name], NodeStatus.DOWN, "gone"))
    world.do(c.RemoveNode(world.state.node_names["n3"]))
    authority = X509Certificates()
    ca_pem = authority.make_ca(ClusterId("cluster-1"), authority.make_key(), world.now_ms)
    world.do(c.InitTrust(ca_pem, b"sealed", b"h" * 32, first_gossip_key(NODE_KEYS, seal_envelope)))
    world.do(create_token(TokenRole.VIEWER))
    push(world, ONE, "1")
    (tmp_path / "existing").write_text("mine")
    (tmp_path / "existing.tar").write_bytes(bytes(1024))
    make_data_dir(tmp_path / "survivor")
    other = Context(name="other", addresses=("https://other:7700",), cluster_id="another")
    Contexts({"XDG_CONFIG_HOME": str(tmp_path)}).save(other, "", "its-token")
    async with served(world) as api:
        api.local_tasks.volumes["unclaimed"] = True
        world.do(c.ChangeSettings(volumes=VolumeSettings(repository="s3:host/bucket")))
        complete(world, "restore", "n1", "n1", ("notes",))
        series = {"posts": str(world.state.node_names["n2"])}
        backup = VolumeSnapshot(id="a" * 64, at_ms=world.now_ms, series=series)
        api.shared.volumes = FakeLocalVolumes(backups=[backup], archive=bytes(10240))
        for kind in ("secret", "config"):
            await cube(api, kind, "set", "unused", stdin="value")
        await cube(api, "secret", "set", "password", stdin="old")
        await cube(api, "notify add ops json://host")
        with_foreign_record(world, "www.example.com", "www")
        world.submit(job_spec("vault", web={"env": {"PASSWORD": {"secret": "password"}}}))
        await cube(api, "secret", "set", "password", stdin="rotated")
        yield Scene(api, tmp_path)


@pytest.mark.parametrize("command", ASKS)
async def test_destructive_command_without_a_terminal_exits_with_code_2_and_changes_nothing(
    scene: Scene, command: str
) -> None:
    before = scene.contents()
    done = await scene.run(f"{command} {ASKS[command]}")
    assert (done.code, "there is no terminal" in done.err) == (USAGE, True), done.err
    assert "--yes" in done.err
    assert scene.contents() == before


# These commands need a real host, task or cluster. tests/e2e and tests/faults run them with --yes.
NEED_REAL_CLUSTER = ("agent uninstall", "cluster rotate-ca", "cp", "raft snapshot save")


@pytest.mark.parametrize("command", [name for name in ASKS if name not in NEED_REAL_CLUSTER])
async def test_destructive_command_proceeds_with_yes_flag(scene: Scene, command: str) -> None:
    before = scene.contents()
    done = await scene.run(f"{command} --yes {ASKS[command]}")
    assert scene.contents() != before, done.err


@pytest.mark.parametrize("typed", ["\n", "n\n", "what?\n\n"])
def test_confirmation_prompt_accepts_only_yes(monkeypatch: pytest.MonkeyPatch, typed: str) -> None:
    monkeypatch.setattr(sys, "stdin", TerminalInput(f"{typed}y\n"))
    with pytest.raises(CommandError) as refusal:
        confirm("remove it", yes=False)
    assert refusal.value.code == FAILED
    confirm("remove it", yes=False)


@pytest.mark.parametrize("failing_rename", [1, 2])
def test_interrupted_login_keeps_the_previous_context(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing_rename: int
) -> None:
    contexts = Contexts({"XDG_CONFIG_HOME": str(tmp_path)})
    context = Context(name="prod", addresses=("https://prod:7700",))
    contexts.save(context, "", "old")
    rename, calls = os.rename, iter(range(1, 9))

    def fail_once(source: Path, target: Path) -> None:
        if next(calls) == failing_rename:
            raise KeyboardInterrupt
        rename(source, target)

    monkeypatch.setattr(os, "rename", fail_once)
    with pytest.raises(KeyboardInterrupt):
        contexts.save(context, "", "new")
    assert (contexts.names(), contexts.token("prod")) == (["prod"], "old")
    contexts.save(context, "", "new")
    assert (os.listdir(tmp_path / "cube" / "contexts"), contexts.token("prod")) == (["prod"], "new")


@pytest.mark.parametrize("name", ["tasks", "raft", "blobs"])
def test_agent_rejects_data_directory_that_contains_unrelated_files(
    tmp_path: Path, name: str
) -> None:
    (tmp_path / name / "arriving").mkdir(parents=True)
    (tmp_path / name / "arriving" / "mine").write_text("mine")
    command = [sys.executable, "-m", "cube", "agent", "--insecure", "--data-dir", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, f"but contains {name}/" in done.stderr) == (USAGE, True)
    assert os.listdir(tmp_path) == [name]
