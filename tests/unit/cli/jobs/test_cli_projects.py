"""Tests for compose project names and for storage that changes between deployments.

The expected names match the output of `docker compose config`, version 5.
"""

import json
from pathlib import Path

import pytest

from cube.model import commands as c
from tests.fakes.served import served
from tests.support.command_line import cube, cube_alone

SERVICE = """
services:
  db:
    image: db
    environment: { PROJECT: "${COMPOSE_PROJECT_NAME}", STAGE: "${STAGE:-}" }
    volumes: ["data:/data"]
volumes: { data: }
"""


def converted(directory: Path, *options: str, **variables: str) -> tuple[str, str, dict[str, str]]:
    """Return the converted job's name, volume name and environment variables."""
    arguments = ("job", "convert", "-o", "json", *options, "compose.yaml")
    done = cube_alone(*arguments, stdin=b"", cwd=directory, **variables)
    assert done.code == 0, done.err
    job = json.loads(done.out)
    return job["name"], job["groups"]["db"]["mounts"][0]["source"], job["groups"]["db"]["env"]


def checkout(directory: Path, text: str = SERVICE) -> Path:
    directory.mkdir(exist_ok=True)
    (directory / "compose.yaml").write_text(text)
    return directory


@pytest.mark.parametrize(
    ("top", "dotenv", "variable", "flag", "job", "project"),
    [
        ("", "", "", "", "my-shop", "myshop"),
        ("name: my_shop", "", "", "", "my-shop", "my_shop"),
        ("name: shop", "dotenv", "", "", "dotenv", "dotenv"),
        ("name: shop", "dotenv", "variable", "", "variable", "variable"),
        ("name: shop", "dotenv", "variable", "flag", "flag", "flag"),
        ("x-cube: { name: shop }", "", "variable", "", "variable", "variable"),
    ],
)
def test_project_name_precedence_matches_docker_compose(
    tmp_path: Path, top: str, dotenv: str, variable: str, flag: str, job: str, project: str
) -> None:
    directory = checkout(tmp_path / "My.Shop", top + SERVICE)
    (directory / ".env").write_text(f"COMPOSE_PROJECT_NAME={dotenv}" if dotenv else "")
    variables = {"COMPOSE_PROJECT_NAME": variable} if variable else {}
    name, volume, env = converted(directory, *(["--project", flag] if flag else []), **variables)
    assert (name, volume, env["PROJECT"]) == (job, f"{project}_data", project)


@pytest.mark.parametrize("name", ["", "Staging", "-x", "a b"])
def test_invalid_project_name_is_rejected(tmp_path: Path, name: str) -> None:
    arguments = ("job", "validate", f"--project={name}", "compose.yaml")
    assert cube_alone(*arguments, cwd=checkout(tmp_path)).code == 2


def test_symlinked_compose_file_uses_the_directory_of_the_link(tmp_path: Path) -> None:
    production, staging = checkout(tmp_path / "production"), tmp_path / "staging"
    staging.mkdir()
    (staging / "compose.yaml").symlink_to("../production/compose.yaml")
    for directory in (production, staging):
        (directory / ".env").write_text(f"STAGE={directory.name}")
    name, _, env = converted(staging, "--allow-read", str(production))
    assert (name, env["STAGE"]) == ("staging", "staging")


def test_project_opened_through_a_symlinked_directory_is_named_after_the_symlink(
    tmp_path: Path,
) -> None:
    link = tmp_path / "staging"
    link.symlink_to(checkout(tmp_path / "production"))
    assert converted(link, PWD=str(link))[0] == "staging"


@pytest.mark.parametrize(
    ("before", "after", "asks"),
    [
        ("data:/data", "other:/data", True),
        ("data:/data", "./data:/data", True),
        ("data:/data", "/srv/data:/data", True),
        ("data:/data", "other:/other", True),
        ("./conf:/data", "./conf:/data:ro", True),
        ("./conf:/data:ro", "./conf:/data", True),
        ("data:/data", "data:/elsewhere", False),
        ("./conf:/data:ro", "other:/other", False),
    ],
)
async def test_run_command_asks_for_confirmation_before_changing_the_source_of_a_mount(
    tmp_path: Path, before: str, after: str, asks: bool
) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf" / "settings").write_text("text")
    async with served() as api:
        codes = []
        for mount in (before, after):
            text = f"name: shop\nservices: {{ db: {{ image: db, volumes: ['{mount}'] }} }}\n"
            checkout(tmp_path, text + "volumes: { data: , other: }")
            codes.append((await cube(api, "run", "--detach", "compose.yaml", cwd=tmp_path)).code)
        assert codes == [0, 2 if asks else 0]


async def test_rerunning_a_deleted_job_needs_confirmation_if_a_file_copied_to_its_volume_changed(
    tmp_path: Path,
) -> None:
    checkout(
        tmp_path, "name: shop\nservices: { db: { image: db, volumes: ['./settings:/settings'] } }"
    )
    (tmp_path / "settings").write_text("first")
    async with served() as api:
        await cube(api, "run", "--detach", "compose.yaml", cwd=tmp_path)
        api.world.assign("shop", "db", [0], "n1")
        api.world.do(c.DeleteJob("shop"))
        (tmp_path / "settings").write_text("second")
        done = await cube(api, "run", "--detach", "compose.yaml", cwd=tmp_path)
        assert (done.code, "may also have changed in volume" in done.err) == (2, True)


async def test_plan_command_lists_each_mount_that_changes(tmp_path: Path) -> None:
    async with served() as api:
        await cube(api, "run", "--detach", "compose.yaml", cwd=checkout(tmp_path / "shop"))
        directory = checkout(tmp_path / "shop", SERVICE.replace("data:/data", "data:/srv"))
        plan = (await cube(api, "plan", "compose.yaml", cwd=directory)).out
        assert "- services.db.volumes  /data: volume shop_data" in plan
        assert "+ services.db.volumes  /srv: volume shop_data" in plan
