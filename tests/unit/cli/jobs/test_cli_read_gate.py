"""Tests that a compose project can read only files inside its own directory."""

import os
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from cube.cli import root
from cube.cli.commands import dev
from cube.cli.context import Settings
from cube.cli.exits import USAGE, CommandError
from cube.cli.files.job_files import JobFiles, check_local_processes, read_job
from cube.cli.files.read_gate import allow_read_option
from cube.cli.images.build import ensure_images
from cube.cli.images.build_paths import check_build


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    (tmp_path / ".config/cube").mkdir(parents=True)
    (tmp_path / ".config/cube/token").write_text("A=b\n")
    (tmp_path / "outside").write_text("A=b\n")
    (tmp_path / "shop/conf").mkdir(parents=True)
    (tmp_path / "shop/conf/link").symlink_to("../../outside")
    return tmp_path / "shop"


def compose(project: Path, service: str, top: str = "") -> JobFiles:
    file = project / "compose.yaml"
    file.write_text(f"services:\n  web:\n    image: web\n    {service}\n{top}\n")
    return JobFiles((str(file),))


@pytest.mark.parametrize(
    ("service", "top"),
    [
        ("env_file: ../outside", ""),
        ("env_file: ~/outside", ""),
        ("env_file: /proc/self/environ", ""),
        ("label_file: conf/link", ""),
        ("volumes: ['./conf/link:/a:ro']", ""),
        ("volumes: ['./conf:/a:ro']", ""),
        ("secrets: [a]", "secrets: {a: {file: conf/link}}"),
        ("configs: [a]", "configs: {a: {file: conf/link}}"),
        ("extends: {file: ../outside, service: a}", ""),
        ("", "include: [../outside]"),
    ],
)
def test_file_outside_the_project_is_rejected(project: Path, service: str, top: str) -> None:
    with pytest.raises(CommandError, match=r"refusing to read|has errors") as refusal:
        read_job(compose(project, service, top))
    assert "refusing" in str(refusal.value) or "./conf:" in service


@pytest.mark.parametrize("name", [".env", "compose.yaml"])
def test_symlink_pointing_outside_the_project_is_rejected(project: Path, name: str) -> None:
    files = compose(project, "")
    (project / name).unlink(missing_ok=True)
    (project / name).symlink_to("../outside")
    with pytest.raises(CommandError, match="refusing to read"):
        read_job(files)


@pytest.mark.parametrize(
    "service",
    ["env_file: hidden/token", "volumes: ['./hidden:/a:ro']", "volumes: ['./mount:/a:ro']",
     # a path that Cube cannot see may still be visible to docker
     "build: hidden", "build: hidden/missing"],
)  # fmt: skip
def test_symlink_in_a_path_longer_than_path_max_is_rejected(project: Path, service: str) -> None:
    """Unlike the kernel, os.path.realpath() stops resolving symlinks at PATH_MAX."""
    name, short = "d" * 250, project
    while len(os.path.realpath(short)) < os.pathconf(project, "PC_PATH_MAX") - len(name) - 1:
        (short / name).mkdir()
        (short / "s").symlink_to(name)
        short /= "s"
    (short / name).symlink_to(project.parent / ".config/cube")
    (project / "hidden").symlink_to(short / name)
    (project / "mount").mkdir()
    (project / name).rename(project / "mount" / name)
    (project / "s").unlink()
    (project / "s").symlink_to(f"mount/{name}")
    (project / "mount/a").symlink_to(short / name / "token")
    assert (project / "hidden/token").read_text() == "A=b\n"
    with pytest.raises(CommandError, match="too long"):
        check_build(read_job(compose(project, service)).builds[0], project)


@pytest.mark.parametrize("second", ["over.yaml", "conf/over.yaml"])
def test_first_compose_file_is_rejected_if_it_links_into_another_project(
    project: Path, second: str
) -> None:
    """The link would make the other project's directory the project root. The second compose file
    could then read files from that directory.
    """
    (other := project.parent / "other").mkdir()
    compose(other, "")
    (other / ".env").write_text("A=canary\n")
    (project / "base").symlink_to("../other")
    (project / second).write_text("services: {web: {env_file: .env}}")
    with pytest.raises(CommandError, match="refusing to read"):
        read_job(JobFiles((str(project / "base/compose.yaml"), str(project / second))))


@pytest.mark.parametrize(
    ("target", "names"),
    [
        ("../other", "base/compose.yaml over.yaml ../mine.yaml"),
        ("../other", "base/compose.yaml ../mine.yaml over.yaml"),
        ("../other/sub", "base/../compose.yaml over.yaml"),
        ("..", "base/other/compose.yaml base/shop/over.yaml"),
    ],
)
def test_compose_file_symlinked_into_another_project_is_rejected_whatever_its_name(
    project: Path, target: str, names: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project.parent / "other/sub").mkdir(parents=True)
    compose(project.parent / "other", "")
    (project.parent / "other/.env").write_text("A=canary\n")
    (project.parent / "mine.yaml").write_text("services: {web: {user: me}}")
    (project / "base").symlink_to(target)
    (project / "over.yaml").write_text("services: {web: {env_file: .env}}")
    monkeypatch.chdir(project)
    with pytest.raises(CommandError, match="refusing to read"):
        read_job(JobFiles(tuple(names.split())))


@pytest.mark.parametrize(
    "names",
    [
        "../other/compose.yaml over.yaml",
        "../current/compose.yaml ../current/sub/over.yaml",
        "../current/compose.yaml ../current/sub/over.yaml over.yaml",
    ],
)
def test_compose_files_in_sibling_or_linked_directories_are_merged(
    project: Path, names: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project.parent / "other/sub").mkdir(parents=True)
    compose(project.parent / "other", "")
    (project.parent / "current").symlink_to("other")
    for directory in (project, project.parent / "other/sub"):
        (directory / "over.yaml").write_text("services: {web: {user: merged}}")
    monkeypatch.chdir(project)
    assert b"merged" in read_job(JobFiles(tuple(names.split()))).data


def test_compose_file_in_parent_directory_is_found_when_working_directory_is_a_symlink(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compose(project, "")
    (project / "conf/over.yaml").write_text("services: {web: {user: merged}}")
    (project.parent / "links").mkdir()
    (cwd := project.parent / "links/conf").symlink_to(project / "conf")
    monkeypatch.chdir(cwd)
    monkeypatch.setenv("PWD", str(cwd))
    assert b"merged" in read_job(JobFiles(("../compose.yaml", "over.yaml"))).data


def test_fifo_as_env_file_is_rejected(project: Path) -> None:
    os.mkfifo(project / "fifo")
    with pytest.raises(CommandError, match="not a regular file"):
        read_job(compose(project, "env_file: fifo"))


@pytest.mark.parametrize(("file", "is_read"), [("outside", True), (".config/cube/token", False)])
def test_allow_read_option_permits_reading_files_outside_the_project_except_for_credentials(
    project: Path, file: str, is_read: bool
) -> None:
    @click.command()
    @allow_read_option
    def command() -> None:
        read_job(compose(project, f"env_file: ../{file}"))

    result = CliRunner().invoke(command, ["--allow-read", str(project.parent)])
    assert (result.exit_code == 0) == is_read


def test_cube_token_variable_is_hidden_from_compose_files(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUBE_TOKEN", "canary")
    job = read_job(compose(project, "environment: [CUBE_TOKEN, 'A=${CUBE_TOKEN:-}']"))
    assert b"canary" not in job.data + b"".join(one.data for one in job.to_store)


@pytest.mark.parametrize(
    "build",
    [
        "context: ..",
        "dockerfile: conf/link",
        "additional_contexts: {a: ..}",
        "ssh: [a=../outside]",
        "cache_from: ['type=local,src=..']",
        "cache_to: ['type=local,dest=../new']",
        "secrets: [a]",
        "secrets: [b]",
        # if a secret has neither a file nor a variable, docker treats the secret's id as a file
        # path
        "secrets: [{source: c, target: ../outside}]",
        # the builder can read the whole directory that contains the Dockerfile
        "dockerfile: ../missing",
        # a Git URL as the build context implicitly gives Git access to the SSH agent
        "context: 'git@example.org:a.git'",
        "context: 'ssh://example.org/a.git'",
        "context: 'ann@example.org:a.git'",
        "cache_to: ['type=local,dest=conf']",  # docker follows symlinks in the cache directory
        "cache_to: ['type=local,dest=.']",
        "cache_from: ['type=local,src=conf']",
        "additional_contexts: {a: 'oci-layout://conf:1'}",
        # the directory path in this value ends at the first colon after the scheme
        "additional_contexts: {a: 'oci-layout://conf:1:2@sha256:3'}",
        # for an S3 cache, buildx automatically supplies the user's AWS credentials
        "cache_from: ['type=s3,bucket=a']",
        "cache_from: ['bucket=a,TYPE=s3']",
    ],
)
def test_build_path_outside_the_project_is_rejected(
    project: Path, build: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSH_AUTH_SOCK", str(project.parent / "outside"))
    (project.parent / ".aws").mkdir()
    top = "secrets: {a: {file: ../outside}, b: {file: 'x,env=HOME'}, c: {file: ''}}"
    [found] = read_job(compose(project, f"build: {{{build}}}", top)).builds
    with pytest.raises(CommandError, match=r"refusing to (read|write)|cannot build with"):
        check_build(found, project)


@pytest.mark.parametrize(
    "target",
    [
        # this path does not exist for Cube, but it does for docker, which runs in the project
        # directory
        "/proc/self/cwd/../outside",
        # Cube resolves this to a project file, but docker resolves it to a different file
        "/proc/thread-self/cwd/key",
        "/dev/fd/../cwd/key",
        # this path does not exist until another build has written its cache to `new`
        "new/../../outside",
    ],
)
@pytest.mark.parametrize(
    "build", ["secrets: [a]", "context: cache/link", "cache_from: ['type=local,src=cache']"]
)
def test_build_path_that_docker_would_resolve_differently_is_rejected(
    project: Path, target: str, build: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project / "cache").mkdir()
    (project / "cache/key").touch()
    (project / "cache/link").symlink_to(target)
    monkeypatch.chdir(project / "cache")
    files = compose(project, f"build: {{{build}}}", "secrets: {a: {file: cache/link}}")
    with pytest.raises(CommandError, match="cannot build with"):
        check_build(read_job(files).builds[0], project)


@pytest.mark.parametrize("link", ["ingest/0a/data", "index.json", "oci-layout", "blobs"])
def test_writable_build_cache_with_link_to_project_file_is_rejected(
    project: Path, link: str
) -> None:
    """The build would write through the link. It could overwrite Git's config file, for example,
    which can make Git run arbitrary programs.
    """
    (project / "conf/link").unlink()
    (project / ".git").mkdir()
    (project / ".git/config").touch()
    (project / link).parent.mkdir(parents=True, exist_ok=True)
    (project / link).symlink_to(project / ".git/config")
    files = compose(project, "build: {cache_to: ['type=local,dest=.']}")
    with pytest.raises(CommandError, match="cannot build with"):
        check_build(read_job(files).builds[0], project)


@pytest.mark.parametrize("cache", ["from: ['type=local,src=conf']", "to: ['type=local,dest=conf']"])
def test_build_cache_that_cannot_be_listed_is_rejected(
    project: Path, cache: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Docker can follow links in a directory with mode 0300, even though the directory cannot be listed.

    The permission error is faked, because root could list such a directory.
    """
    [found] = read_job(compose(project, f"build: {{cache_{cache}}}")).builds

    def refuse(path: str) -> None:
        raise PermissionError(13, "Permission denied", path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", refuse)
        with pytest.raises(CommandError, match="cannot build with"):
            check_build(found, project)


def test_build_that_uses_only_project_files_is_accepted(project: Path) -> None:
    (project / "cache/blobs").mkdir(parents=True)
    (project / "cache/latest").symlink_to("blobs")
    caches = "cache_from: ['type=local,src=cache'], cache_to: ['type=local,dest=cache/blobs']"
    build = f"build: {{dockerfile: conf/Dockerfile, secrets: [a], {caches}}}"
    [found] = read_job(compose(project, build, "secrets: {a: {file: key}}")).builds
    check_build(found, project)


def test_run_command_rejects_build_context_outside_the_project(project: Path) -> None:
    (project.parent / "other").mkdir()
    files = compose(project, "build: ../other")
    with pytest.raises(CommandError, match=r"refusing to read .*other"):
        ensure_images(Settings(), files, read_job(files).builds, is_built=True)


@pytest.mark.parametrize("variable", ["COMPOSE_FILE", "COMPOSE_ENV_FILES"])
def test_dotenv_file_cannot_make_the_cli_read_files_outside_the_project(
    project: Path, variable: str
) -> None:
    (project.parent / "outside").write_text("A=canary\n")
    (project / ".env").write_text(f"{variable}=../outside\n")
    job = read_job(compose(project, "environment: ['B=${A:-unset}']"))
    assert b"unset" in job.data


@pytest.mark.parametrize(
    "command", [["dev", "--run"], ["run", "--yes", "--addr", "http://127.0.0.1:1"]]
)
def test_compose_file_cannot_run_a_process_on_the_local_machine(
    project: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    command: list[str],
) -> None:
    monkeypatch.setattr(dev, "clean_up_abandoned_clusters", lambda: pytest.fail("agents start"))
    file = project / "compose.yaml"
    file.write_text("services: {a: {command: [cat, /etc/passwd], x-cube: {driver: process}}}")
    assert root.run([*command, str(file)]) == USAGE
    assert "--allow-read /" in capsys.readouterr().err


def test_compose_file_can_run_a_local_process_if_it_is_allowed_to_read_all_files(
    project: Path,
) -> None:
    file = project / "compose.yaml"
    file.write_text("services: {a: {command: [date], x-cube: {driver: process}}}")

    @click.command()
    @allow_read_option
    def run() -> None:
        check_local_processes(read_job(JobFiles((str(file),))))

    assert CliRunner().invoke(run, ["--allow-read", "/"]).exit_code == 0
    assert CliRunner().invoke(run, ["--allow-read", str(project.parent)]).exit_code != 0
