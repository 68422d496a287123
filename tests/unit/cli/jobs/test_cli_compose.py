"""Tests for loading, submitting and converting compose files with the CLI."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from importlib.resources import files
from pathlib import Path

import pytest

from cube.jobfile.read import parse_toml
from tests.fakes.served import served
from tests.support.command_line import cube, cube_alone

EXAMPLE = Path(str(files("cube") / "examples" / "compose.yaml"))
TEXT = """
services:
  web:
    image: nginx:${TAG}
    env_file: [web.env]
    environment: [HOME_OF_CALLER]
    mem_limit: 64m
"""
MODULES = """
import sys, json
from cube.cli.root import run
code = run(sys.argv[1:])
print(json.dumps([code, "yaml" in sys.modules]))
"""


def project(tmp_path: Path, text: str = TEXT) -> Path:
    (tmp_path / ".env").write_text("TAG=1.27\nB=2\n")
    (tmp_path / "web.env").write_text("A=${B}\n")
    file = tmp_path / "compose.yaml"
    file.write_text(text)
    return file


@pytest.fixture(autouse=True)
def _home(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME_OF_CALLER", "x")


def test_convert_command_prints_an_equivalent_job_file(tmp_path: Path) -> None:
    file = project(tmp_path)
    done = cube_alone("job", "convert", str(file), cwd=tmp_path.parent)
    assert (done.code, done.err) == (0, "")
    spec = parse_toml(done.out.encode())
    assert spec.name == tmp_path.name.replace("_", "-").lower()
    assert spec.groups["web"].image == "nginx:1.27"
    assert spec.groups["web"].env == {"A": "2", "HOME_OF_CALLER": "x"}
    again = tmp_path / "job.toml"
    again.write_text(done.out)
    assert cube_alone("job", "convert", str(again), cwd=tmp_path).out == done.out
    shown = json.loads(cube_alone("job", "convert", str(file), "-o", "json", cwd=tmp_path).out)
    assert shown["groups"]["web"]["image"] == "nginx:1.27"


def test_environment_overrides_dotenv_for_compose_file_read_from_stdin(tmp_path: Path) -> None:
    project(tmp_path)
    done = cube_alone(
        "job", "convert", "--format", "compose", "-", cwd=tmp_path, stdin=TEXT, TAG="9"
    )
    assert done.code == 0, done.err
    assert 'image = "nginx:9"' in done.out, "the environment wins over .env"


def test_all_compose_errors_are_reported_before_contacting_the_cluster(tmp_path: Path) -> None:
    file = project(tmp_path, TEXT + "    use_api_socket: true\n    ports: [x]\n  db: {}\n")
    for command in (("job", "validate"), ("job", "convert"), ("run",), ("plan",)):
        done = cube_alone("--addr", "127.0.0.1:1", *command, str(file), cwd=tmp_path)
        assert done.code == 2, done.err
        assert done.err.startswith(f"error: {file} has errors\n  why: ")
        for path in (
            "services.web.use_api_socket: ",
            "services.web.ports[0]: ",
            "services.db.image: ",
        ):
            assert path in done.err
        assert "try: docs/reference/compose.md" in done.err
        assert done.out == ""


def test_invalid_or_missing_env_files_are_reported(tmp_path: Path) -> None:
    file = project(tmp_path)
    (tmp_path / ".env").write_text("TAG\n1 x\n")
    assert ".env:2: " in cube_alone("job", "validate", str(file), cwd=tmp_path).err
    (tmp_path / ".env").unlink()
    (tmp_path / "web.env").unlink()
    done = cube_alone("job", "validate", str(file), cwd=tmp_path, TAG="1")
    assert 'services.web.env_file[0]: there is no file "web.env" in ' in done.err
    (tmp_path / "web.env").write_text("A=b\n" * 200_000)
    assert "the limit is 524288" in cube_alone("job", "validate", str(file), cwd=tmp_path).err
    (tmp_path / "web.env").unlink()
    (tmp_path / "web.env").mkdir()
    assert "cannot read " in cube_alone("job", "validate", str(file), cwd=tmp_path).err
    for path in ('"a\\0b"', "~no-one-is-called-this/x"):
        file.write_text(TEXT.replace("web.env", path))
        done = cube_alone("job", "validate", str(file), cwd=tmp_path, TAG="1")
        assert (done.code, "error: cannot read " in done.err) == (2, True), done.err


def test_error_for_missing_compose_file_suggests_a_similar_file(tmp_path: Path) -> None:
    project(tmp_path)
    done = cube_alone("run", "compose.yml", cwd=tmp_path)
    assert (done.code, "cube run compose.yaml" in done.err) == (4, True)


OVERRIDE = "services:\n  web:\n    environment: !override {B: '3'}\n    mem_limit: 128m\n"
MORE = """
include: [sub/compose.yaml]
services:
  web: { extends: { file: sub/base.yaml, service: base } }
  debug: { image: busybox, mem_limit: 8m, profiles: [debug] }
"""


def write_project_files(tmp_path: Path) -> None:
    """Write compose.yaml, compose.override.yaml and a more.yaml that uses files in a subdirectory."""
    project(tmp_path)
    (tmp_path / "compose.override.yaml").write_text(OVERRIDE)
    (tmp_path / "more.yaml").write_text(MORE)
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub" / ".env").write_text("TAG=of-sub\nOWN=1\n")
    (tmp_path / "sub" / "a.env").write_text("FROM=sub\n")
    (tmp_path / "sub" / "base.yaml").write_text(
        "services:\n  base: {image: 'nginx:$TAG', env_file: a.env, mem_limit: 64m}\n"
    )
    (tmp_path / "sub" / "compose.yaml").write_text(
        "services:\n  db: {image: 'db:$TAG-$OWN', mem_limit: 64m}\n"
    )


def test_compose_files_are_merged_in_command_line_order(tmp_path: Path) -> None:
    write_project_files(tmp_path)
    named = ("-f", "compose.yaml", "-f", "compose.override.yaml")
    done = cube_alone("job", "convert", *named, cwd=tmp_path)
    assert (done.code, done.err) == (0, "")
    web = parse_toml(done.out.encode()).groups["web"]
    assert (web.image, web.env, web.memory_max_bytes) == (
        "nginx:1.27", {"A": "2", "B": "3"}, 128 << 20,
    )  # fmt: skip
    alone = parse_toml(cube_alone("job", "convert", "compose.yaml", cwd=tmp_path).out.encode())
    assert alone.groups["web"].env == {"A": "2", "HOME_OF_CALLER": "x"}, "none is read unseen"
    validated = cube_alone("job", "validate", *named, cwd=tmp_path)
    assert "are valid: project " in validated.err
    assert "next: cube plan -f compose.yaml -f compose.override.yaml" in validated.err
    piped = cube_alone(
        "job", "convert", *named[:2], "-f", "-", "--format", "compose", cwd=tmp_path, stdin=OVERRIDE
    )
    assert piped.out == done.out
    (tmp_path / "compose.override.yaml").write_text(OVERRIDE + "    use_api_socket: true\n")
    bad = cube_alone("run", *named, cwd=tmp_path).err
    assert bad.startswith(
        "error: invalid compose project (compose.yaml, compose.override.yaml)\n"
        "  why: compose.override.yaml: services.web.use_api_socket: containers are not given access"
    )
    (tmp_path / "third.yaml").write_text("services: {}\n")
    bad = cube_alone("run", *named, "-f", "third.yaml", cwd=tmp_path).err
    assert bad.startswith(
        "error: invalid compose project (compose.yaml, compose.override.yaml, third.yaml)\n"
    )


def test_include_extends_and_profiles_keys_in_a_compose_file_are_resolved(tmp_path: Path) -> None:
    write_project_files(tmp_path)
    done = cube_alone("job", "convert", str(tmp_path / "more.yaml"), cwd=tmp_path.parent)
    assert done.code == 0, done.err
    groups = parse_toml(done.out.encode()).groups
    assert (groups["db"].image, groups["web"].image) == ("db:1.27-1", "nginx:1.27")
    assert groups["web"].env == {"FROM": "sub"}
    assert "services.debug: is skipped: none of its profiles (debug) is active" in done.err
    for given in (("--profile", "debug"), ("--profile", "x", "--profile", "debug")):
        done = cube_alone("job", "convert", *given, "more.yaml", cwd=tmp_path)
        assert "debug" in parse_toml(done.out.encode()).groups
    done = cube_alone("job", "convert", "more.yaml", cwd=tmp_path, COMPOSE_PROFILES="debug")
    assert "debug" in parse_toml(done.out.encode()).groups
    (tmp_path / "sub" / "compose.yaml").write_text("include: [../more.yaml]\n")
    done = cube_alone("run", "more.yaml", cwd=tmp_path)
    cycle = "circular include: more.yaml → sub/compose.yaml → more.yaml"
    assert (done.code, f"sub/compose.yaml: include[0]: {cycle}" in done.err) == (2, True)


def test_common_mistakes_in_file_arguments_get_helpful_errors(tmp_path: Path) -> None:
    write_project_files(tmp_path)
    (tmp_path / "job.toml").write_text("")
    both = "cube {} -f compose.yaml -f compose.override.yaml"
    for arguments, expected in (
        (("run",), both.format("run")),
        (("plan",), both.format("plan")),
        (("job", "validate"), both.format("job validate")),
        (("run", "compose.yaml", "compose.override.yaml"), both.format("run")),
        (("plan", "compose.yaml", "-f", "compose.override.yaml"), both.format("plan")),
        (("run", "-f", "compose.yaml", "-f", "job.toml"), "job.toml is not a compose file"),
        (("run", "job.toml", "--profile", "a"), "--profile requires a compose file"),
        (("run", "--image", "a", "--profile", "a"), "--profile requires a compose file"),
        (("plan", "compose.yaml", "--profile", "a,b"), "--profile accepts a single profile"),
        (("plan", "compose.yaml", "--profile", ""), "--profile accepts a single profile"),
        (("job", "convert", "-f", "-", "-f", "-"), "standard input can only be read once"),
        (("job", "convert", *("-f", "compose.yaml") * 17), "17 files; the limit is 16"),
    ):
        done = cube_alone("--addr", "127.0.0.1:1", *arguments, cwd=tmp_path)
        assert (done.code, expected in done.err) == (2, True), (arguments, done.err)
        assert done.out == ""
    (tmp_path / "compose.override.yaml").unlink()
    assert "  try: cube run compose.yaml\n" in cube_alone("run", cwd=tmp_path).err


async def test_run_and_plan_commands_send_the_same_job(tmp_path: Path) -> None:
    async with served() as api:
        planned = await cube(api, "plan", str(EXAMPLE))
        assert planned.code == 1, planned.err
        assert planned.out.startswith("project blog is new:")
        assert f"cube run --check-version 0 {shlex.quote(str(EXAMPLE))}" in planned.out
        done = await cube(api, "run", "--detach", str(EXAMPLE))
        assert done.code == 0, done.err
        assert "warning" not in done.err
        assert "blog v1 submitted" in done.err
        assert (await cube(api, "plan", str(EXAMPLE))).out.startswith("project blog v1 ")
        over = tmp_path / "over.yaml"
        over.write_text("services: { web: { deploy: { replicas: 5 } } }")
        planned = await cube(api, "plan", "-f", str(EXAMPLE), "-f", str(over), "--profile", "a")
        given = shlex.join(["--profile", "a", "-f", str(EXAMPLE), "-f", str(over)])
        assert f"cube run --check-version 1 {given}" in planned.out
        spec = api.world.state.job_named("blog")
        assert spec is not None
        assert spec.spec.groups["web"].count == 2


def test_yaml_library_is_imported_only_when_a_compose_file_is_read(tmp_path: Path) -> None:
    file = project(tmp_path)
    hello = str(shutil.copy(EXAMPLE.with_name("hello.toml"), tmp_path))
    for arguments, expected in (
        (["ps"], False),
        (["--help"], False),
        (["run", hello], False),
        (["job", "validate", hello], False),
        (["job", "validate", str(file)], True),
    ):
        done = subprocess.run(
            [sys.executable, "-c", MODULES, *arguments],
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
            cwd=tmp_path,
            env={**os.environ, "CUBE_ADDR": "127.0.0.1:1", "PYTHONPATH": os.pathsep.join(sys.path)},
        )
        assert json.loads(done.stdout.splitlines()[-1])[1] is expected, arguments


def test_paths_that_become_volumes_and_an_unread_override_are_notes(tmp_path: Path) -> None:
    file = project(tmp_path, "services: {web: {image: a, volumes: [./a:/a, ./b:/b]}}")
    file.with_suffix(".override.yaml").write_text("services: {}")
    for verb in ("validate", "convert"):
        done = cube_alone("job", verb, str(file), cwd=tmp_path)
        volumes, override, *_ = (
            line for line in done.err.splitlines() if line.startswith("note: ")
        )
        assert '"a", "b"' in volumes
        assert "override.yaml is ignored" in override
        assert "warning" not in done.err


async def test_run_command_prints_only_important_warnings_but_convert_prints_all(
    tmp_path: Path,
) -> None:
    file = project(tmp_path, TEXT + "    develop: {watch: []}\n    cpu_shares: 2\n")
    async with served() as api:
        run = await cube(api, "run", "--detach", file)
    converted = cube_alone("job", "convert", str(file), cwd=tmp_path)
    for done, is_noted in ((run, False), (converted, True)):
        assert done.code == 0, done.err
        assert "warning: services.web.cpu_shares: " in done.err
        assert ("note: services.web.develop: " in done.err) is is_noted
