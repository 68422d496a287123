"""Tests that `-o json` prints valid JSON on a busy cluster, on an empty cluster and on errors."""

import json

import pytest

from cube.cli.root import make_root
from cube.cli.usage import tree
from tests.fakes.served import served
from tests.support.builders import job_spec
from tests.support.command_line import cube

# The order matters, because the last commands stop the running job.
COMMANDS = (
    """
status | status shop
plan cube/examples/hello.toml | plan lose n1
ps | ps shop | ps --state failed
logs shop | logs nix
top --once
why shop | why nix
deployment ls | deployment ls shop | deployment show shop | deployment pause shop | deployment fail shop
job ls | job ls --type batch | job show shop | job versions shop | job runs shop
job validate cube/examples/hello.toml | job convert cube/examples/hello.toml
node ls | node show n1 | node cordon n1 | node uncordon n1 | node label n1 zone=a | node undrain n1
node rm n1 | node gc n1 --plan
rebalance --plan | rebalance
task show shop.web.0 | task show nix | task stop shop.web.0 | task restart shop.web.1
task run --detach shop/web
service ls | service ls shop | service resolve nix
events | events --topic secret
raft members | raft transfer
secret ls | secret show nix | config ls | config versions nix
app pipeline shop --yes
app ls | app grant shop port=80 | app revoke shop port=81 | app assign shop job=x | app release shop job=y
notify add ops json://host | notify ls | notify test ops | notify rm ops --yes
dns ls | dns take-over nix
token ls | token create | token rm nix
cluster settings | cluster new-secret
context ls | context show | context use - | context rm nix
volume history nix | volume move nix n2 | volume backup nix | volume restore nix | volume cancel nix
volume salvage nix | volume failover nix | volume ack nix | volume undo nix | volume import nix /nix/none
volume verify nix | volume ls | image ls | image show nix
stop shop --detach | rm shop --detach | rm nix
version | ui
""".strip()
    .replace("\n", " | ")
    .split(" | ")
)

# These commands print task or file contents, have their own tests, or need another program.
OTHERS = {
    "agent", "dev", "exec", "cp", "login", "completion", "debug", "run", "update", "scale", "restart",
    "rollback", "start", "job init", "job trigger", "deployment watch", "deployment promote",
    "deployment resume", "node drain", "task signal", "raft snapshot", "secret set", "secret rm",
    "config set", "config show", "config rm", "cluster join-token", "cluster rotate-keys",
    "cluster rotate-ca", "cluster recover", "cluster restore", "volume rm", "volume recover",
    "image push", "image rm", "port-forward", "volume export", "host",
}  # fmt: skip


@pytest.mark.parametrize("is_busy", [True, False], ids=["busy", "empty"])
async def test_commands_in_json_mode_print_only_valid_json_to_stdout(
    is_busy: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cube.cli.commands.tasks.top.SAMPLE_S", 0.01)
    async with served() as api:
        if is_busy:
            api.world.running(job_spec("shop", web={"count": 2}))
        for command in COMMANDS:
            code, out, err = await cube(api, f"{command} -o json")
            lines = out.splitlines()
            if err.startswith("error: "):
                assert code, command
            # `logs` and `events` print one JSON line per item, so their output may be empty
            if code == 0 and command.split()[0] not in ("logs", "events"):
                assert out, f"{command}: {err}"
            if len(lines) > 1 and lines[0].strip() in "{[":
                lines = [out]
            assert all(isinstance(json.loads(line), dict) for line in lines), command


def test_every_command_is_covered_by_the_test_of_json_output() -> None:
    every = {
        f"{name} {subcommand}".strip()
        for name, subcommands in tree(make_root()).items()
        for subcommand in subcommands or [""]
    }
    tried = {
        command for line in COMMANDS for command in (line.split()[0], " ".join(line.split()[:2]))
    }
    left_out = {command for command in every if {command, command.split()[0]} & OTHERS}
    assert every - left_out - tried == set()
    assert left_out & {line.split()[0] for line in COMMANDS} == set()
