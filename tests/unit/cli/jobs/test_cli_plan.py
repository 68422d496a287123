"""Tests for `cube plan`, using the real API and dry-run code on a cluster without Raft."""

import json
from pathlib import Path

from cube.model import commands as c
from tests.fakes.served import served
from tests.support.builders import World, job_spec
from tests.support.cli.plan import cube

SHOP = """
name = "shop"
type = "service"
[groups.web]
count = {count}
driver = "process"
command = ["{command}"]
[groups.web.ports.http]
[groups.web.resources]
memory = "{memory}"
"""


def shop(tmp_path: Path, count: int = 2, command: str = "true", memory: str = "64MiB") -> str:
    file = tmp_path / "shop.toml"
    file.write_text(SHOP.format(count=count, command=command, memory=memory))
    return str(file)


async def test_plan_of_a_new_job_shows_settings_and_placements(tmp_path: Path) -> None:
    file = shop(tmp_path)
    async with served() as api:
        code, out, err = await cube(api, "plan", file)
        assert (code, err) == (1, "")
        assert out == [
            "job shop is new:",
            '  + groups.web.command              ["true"]',
            "  + groups.web.count                2",
            "  + groups.web.driver               process",
            "  + groups.web.ports.http.host      0",
            "  + groups.web.ports.http.protocol  tcp",
            "  + groups.web.resources.memory     64MiB",
            "  + groups.web.shutdown_delay       2s",
            "  + name                            shop",
            "  + type                            service",
            "",
            "GROUP  CREATE  REPLACE  IN PLACE  STOP  UNPLACED",
            "web    2       –        –         –     –",
            "",
            "TASK   FROM  TO",
            "web.0  –     n1",
            "web.1  –     n2",
            "",
            "to apply exactly this plan (exits with 5 if shop has changed since):",
            f"  cube run --check-version 0 {file}",
        ]


async def test_plan_command_shows_the_diff_between_the_running_job_and_the_job_file(
    tmp_path: Path,
) -> None:
    world = World()
    world.running(job_spec("shop", web={"count": 2, "resources": {"memory": "64MiB"}}))
    async with served(world) as api:
        code, out, _ = await cube(api, "plan", shop(tmp_path, 1, "yes", "128MiB"))
        assert code == 1
        assert out[:4] == [
            "job shop v1 → v2:",
            '  ~ groups.web.command           ["true"] → ["yes"]',
            "  ~ groups.web.count             2 → 1",
            "  ~ groups.web.resources.memory  64MiB → 128MiB",
        ]
        assert out[5:10] == [
            "GROUP  CREATE  REPLACE  IN PLACE  STOP  UNPLACED",
            "web    –       1        –         1     –",
            "",
            "TASK   FROM  TO",
            "web.0  n1    n1",
        ]
        assert out[-1].startswith("  cube run --check-version 1 ")
        # The suggested command applies the plan. Running it again fails, because the job's version
        # has changed.
        line = out[-1].split()[1:]
        code, _, _ = await cube(api, *line, "--detach")
        assert code == 0
        code, _, err = await cube(api, *line, "--detach")
        assert (code, "at version 2" in err) == (5, True)
        world.do(c.DeleteJob("shop"))
        world.running(job_spec("shop", web={"count": 2, "resources": {"memory": "64MiB"}}))
        code, out, _ = await cube(api, "plan", shop(tmp_path))
        assert (code, out) == (
            0,
            ["job shop v1 already matches the file", "next: cube status shop"],
        )


async def test_plan_command_explains_why_tasks_cannot_be_placed(tmp_path: Path) -> None:
    async with served() as api:
        code, out, _ = await cube(api, "plan", shop(tmp_path, 1, memory="9GiB"))
        assert code == 1
        assert "web    –       –        –         –     1" in out
        text = "\n".join(out)
        assert "shop.web.0: 1 task cannot be placed: not enough memory on 2 of 2 nodes" in text
        assert "n1  not enough memory (needs 9 GiB, 8 GiB free)" in text


async def test_plan_command_supports_stdin_and_json_and_rejects_invalid_input(
    tmp_path: Path,
) -> None:
    text = SHOP.format(count=1, command="true", memory="64MiB")
    async with served() as api:
        code, out, _ = await cube(api, "plan", "-", "-o", "json", stdin=text)
        found = json.loads(out[0])
        assert (code, found["version"], found["placements"][0]["node"]) == (1, 0, "n1")
        code, out, _ = await cube(api, "plan", "-", stdin=text)
        assert out[-1] == "  cube run --check-version 0 -"
        code, _, err = await cube(api, "plan", "-", stdin=text.replace("count", "cuont"))
        assert (code, "groups.web.cuont" in err) == (2, True)
        assert (await cube(api, "plan", "no-such-file"))[0] == 4
        assert (await cube(api, "plan", "drain", "n1", "n2"))[0] == 2


async def test_plan_command_previews_draining_or_losing_a_node(tmp_path: Path) -> None:
    world = World()
    world.running(job_spec("shop", web={"count": 2}), "n1")
    async with served(world) as api:
        code, out, _ = await cube(api, "plan", "drain", "n1")
        assert (code, out) == (
            0,
            [
                "draining n1 would change 1 job:",
                "",
                "TASK        FROM  TO",
                "shop.web.0  n1    n2",
                "shop.web.1  n1    n2",
                "all affected tasks fit on other nodes",
                "next: cube node drain n1",
            ],
        )
        api.cluster.voters = ("n1",)
        code, out, _ = await cube(api, "plan", "lose", "n2")
        assert (code, out) == (0, ["losing n2 would change nothing"])
        api.cluster.voters = ("n2",)
        world.do(c.SetEligibility(world.state.node_names["n2"], eligible=False))
        code, out, _ = await cube(api, "plan", "lose", "n1")
        assert code == 3
        assert out[3:5] == ["shop.web.0  n1    –", "shop.web.1  n1    –"]
        assert "2 tasks could not be placed:" in out
        assert any("n2  node is cordoned" in line for line in out)
        code, out, _ = await cube(api, "plan", "lose", "n1", "-o", "json")
        assert (code, json.loads(out[0])["fits"]) == (3, False)
        assert (await cube(api, "plan", "drain", "n7"))[0] == 4


async def test_plan_lose_without_a_node_lists_each_host_and_fails_if_a_job_stays_down() -> None:
    world = World()
    world.running(job_spec("blog"), "n2")
    world.running(job_spec("shop", web={"count": 2}), "n1", "n2")
    async with served(world) as api:
        api.cluster.voters = ("n1",)
        assert (await cube(api, "plan", "lose"))[0] == 0
        code, out, _ = await cube(api, "plan", "lose", "n1")
        assert (code, "no quorum" in out[1]) == (1, True)
        world.running(job_spec("wiki"), "n1")
        assert (await cube(api, "plan", "lose"))[:2] == (
            1,
            [
                "if n1 dies:",
                "  no quorum   too few voters are left, so nothing is replaced",
                "              fix: run at least three nodes",
                "  stays down  wiki/web: tasks cannot be replaced without a quorum",
                "  stays up    blog/web, shop/web",
                "",
                "if n2 dies:",
                "  comes back  blog/web after about 11s",
                "  stays up    shop/web, wiki/web",
                "",
                "wiki would stay down without n1; there is no quorum without n1",
            ],
        )
        code, out, _ = await cube(api, "plan", "lose", "-o", "json")
        assert (code, json.loads(out[0])["survives"]) == (1, False)


async def test_plan_shows_a_large_integer_in_full(tmp_path: Path) -> None:
    file = Path(shop(tmp_path))
    file.write_text(file.read_text() + "pids = 4194304\n")
    async with served() as api:
        _, out, _ = await cube(api, "plan", str(file))
    assert ["+", "groups.web.resources.pids", "4194304"] in [line.split() for line in out]
