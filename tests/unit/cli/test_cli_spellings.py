"""Tests for the accepted formats of names, numbers and times.

The module also tests the warning that is shown when the quorum is lost.
"""

from collections.abc import Sequence
from pathlib import Path

import pytest

from cube.cli.commands.jobs.job import read_targets
from cube.cli.exits import CommandError
from cube.model.launch import LogChunk
from cube.ports.cluster import MemberView
from tests.fakes.cluster import FakeCluster
from tests.fakes.served import served
from tests.support.builders import START_MS, World, job_spec
from tests.support.command_line import cube

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.parametrize(
    ("words", "targets"),
    [
        ("front=3", [("front", 3)]),
        ("front 3", [("front", 3)]),
        ("front/web 3 db=1", [("front/web", 3), ("db", 1)]),
        ("a=1 b 2 c=3", [("a", 1), ("b", 2), ("c", 3)]),
    ],
)
def test_scale_targets_are_parsed_with_or_without_equals_sign(
    words: str, targets: list[tuple[str, int]]
) -> None:
    assert read_targets(words.split()) == targets


@pytest.mark.parametrize(
    "words",
    [
        "front",
        "3",
        "=3",
        "front=",
        "front=x",
        "front=-1",
        "a b 3",
        "front=\uff13",
        "front=" + "9" * 5000,
    ],
)
def test_malformed_scale_target_is_rejected(words: str) -> None:
    with pytest.raises(CommandError, match="expected JOB=N or JOB/GROUP=N"):
        read_targets(words.split())


async def test_group_and_task_names_are_accepted_in_every_supported_format() -> None:
    async with served() as api:
        api.world.running(job_spec("shop", web={"count": 2}, db={}))
        api.world.running(job_spec("one", web={}))
        api.local_tasks.chunks = [LogChunk("stdout", b"a\n", START_MS)]
        for words, code, expected in (
            ("logs shop.web", 0, "shop.web.0@n1"),
            ("logs shop/web", 0, "shop.web.1@n1"),
            # `cube service ls` shows names in this group.job form
            ("logs web.shop", 0, "shop.web.1@n1"),
            ("logs shop.wab", 4, "did you mean web?"),
            ("logs nope.web", 4, "no job nope"),
            ("logs shop --since 5min", 2, "is not a duration"),
            ("logs shop.web.0 --since 5min", 2, "is not a duration"),
            ("scale shop 3", 2, "cube scale shop/web=3"),
            ("scale one 3 --detach", 0, "one v2 scales web to 3"),
            ("scale shop.web 1 --detach", 0, "shop v2 scales web to 1"),
            ("restart shop.web.0", 0, "restarting shop.web.0"),
            ("restart shop.db --detach", 0, "shop v3 restarts db"),
            ("stop shop.web", 2, "cube scale shop/web=0"),
        ):
            found = await cube(api, words)
            assert found[0] == code, (words, found)
            assert expected in found[1] + found[2], words


class IsolatedCluster(FakeCluster):
    """A fake cluster in which n1 cannot reach any other node."""

    def __init__(self, world: World, node: str) -> None:
        super().__init__(world, node)
        self.leader = None

    def members(self) -> Sequence[MemberView]:
        return [member for member in super().members() if member.name == self.node]


async def test_commands_warn_once_on_stderr_when_quorum_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("cube.cli.commands.tasks.top.SAMPLE_S", 0.01)
    async with served(cluster_type=IsolatedCluster) as api:
        api.world.running(job_spec("shop"))
        for words in (
            "ps",
            "ps -o json",
            "node ls",
            "status",
            "status shop",
            "job ls",
            "service ls",
            "top --once",
            "volume ls",
            "deployment ls",
            "events",
        ):
            code, out, err = await cube(api, words)
            assert code == words.startswith("top"), err  # only top needs an answer from n2
            assert err.count("no quorum: 1 of 2 voters are not responding: n2") == 1, words
            # `cube status` also lists it as a problem
            assert ("no quorum" in out) == words.startswith("status"), words
    async with served() as api:
        api.world.running(job_spec("shop"))
        assert "quorum" not in (await cube(api, "ps"))[2]


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("job show nix", "cube job ls"),
        ("job show a?b", "cube job ls"),
        ("job versions a?b -o json", "cube job ls"),
        ("node show nix", "cube node ls"),
        ("task show nix.a.0", "cube ps --all"),
        ("service resolve nix", "cube service ls"),
        ("deployment show nix", "cube deployment ls"),
        ("secret show nix", "cube secret ls"),
        ("config show nix", "cube config ls"),
    ],
)
async def test_api_hints_about_missing_resources_are_shown_as_cli_commands(
    words: str, hint: str
) -> None:
    async with served() as api:
        code, _, err = await cube(api, words)
        assert (code, err.splitlines()[-1]) == (4, f"  try: {hint}")


@pytest.mark.parametrize(
    ("words", "code", "expected"),
    [
        ("why notes/wb", 4, "did you mean web?"),
        ("why notes/web", 0, "notes is running"),
        ("logs web", 4, "did you mean notes/web?"),
        ("why db", 4, "did you mean notes/db or shop/db?"),
        ("scale web=2", 4, "did you mean notes/web?"),
        ("logs nots", 4, "did you mean notes?"),
        ("plan loose", 4, "try: cube plan lose\n"),
        ("plan drian n2", 4, "try: cube plan drain n2\n"),
    ],
)
async def test_mistaken_name_suggests_the_intended_one(
    words: str, code: int, expected: str
) -> None:
    async with served() as api:
        api.world.running(job_spec("notes", web={}, db={}))
        api.world.running(job_spec("shop", db={}))
        found = await cube(api, words)
    assert (found.code, expected in found.out + found.err) == (code, True), found
