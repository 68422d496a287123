"""A compose file may read the files that its own Git repository tracks, and no others."""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from cube.cli.exits import CommandError
from cube.cli.files.job_files import JobFiles, read_job
from cube.cli.files.tracked_files import commit_of
from cube.cli.images.build_paths import check_build
from tests.support.programs import require

pytestmark = pytest.mark.promise("P5")

FILES = {
    ".gitignore": "*.key\n",
    "stacks/web/compose.yaml": "",
    "shared/app/Dockerfile": "FROM scratch\n",
    "shared/app/a.env": "A=b\n",
    "shared/base.yaml": "services: {base: {image: base}}\n",
}
# Each way to read a file, where FILE is in the directory DIR.
USES = [
    "env_file: FILE",
    "label_file: FILE",
    "volumes: ['FILE:/a:ro']",
    "volumes: ['DIR:/a:ro']",
    "volumes: ['DIR:/a']",
    "secrets: [a]\nsecrets: {a: {file: FILE}}",
    "configs: [a]\nconfigs: {a: {file: FILE}}",
    "build: DIR",
    "build: {context: ., dockerfile: DIR/Dockerfile}",
    "build: {context: ., additional_contexts: {a: DIR}}",
    "build: {context: ., secrets: [a]}\nsecrets: {a: {file: FILE}}",
]
YAML_USES = ["extends: {file: FILE, service: base}", "\ninclude: [FILE]"]
SHARED = "env_file: ../../shared/app/a.env"


def git(directory: Path, *words: str) -> None:
    identity = ["-c", "user.name=Ann", "-c", "user.email=ann@example.com"]
    subprocess.run(["git", *identity, *words], cwd=directory, check=True, capture_output=True)


@pytest.fixture
def repo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    require("git")
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    (tmp_path / "outside").write_text("A=b\n")
    root = tmp_path / "repo"
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    git(root, "init")
    git(root, "add", ".")
    # File times are coarse, and what the tests write must be newer than the repository.
    while (root / ".gitignore").stat().st_ctime_ns <= (root / ".git").stat().st_ctime_ns:
        (root / ".gitignore").touch()
    return root


def read(repo: Path, use: str, file: str = "", name: str = "stacks/web/compose.yaml") -> None:
    use = use.replace("FILE", f"../../{file}").replace("DIR", f"../../{os.path.dirname(file)}")
    (repo / name).write_text(f"services:\n  web:\n    image: web\n    {use}\n")
    files = JobFiles((str(repo / name),))
    for build in read_job(files).builds:
        check_build(build, (repo / name).parent, files.names)


def refused() -> pytest.RaisesExc[CommandError]:
    return pytest.raises(CommandError, match="refusing to")


@pytest.mark.parametrize("use", USES)
def test_file_can_be_read_only_if_it_is_tracked(repo: Path, use: str) -> None:
    (repo / "shared/app/a.env").write_text("A=changed\n")
    read(repo, use, "shared/app/a.env")
    (repo / "shared/app/ignored.key").write_text("A=b\n")
    with refused():
        read(repo, use, "shared/app/ignored.key")


@pytest.mark.parametrize("use", YAML_USES)
def test_other_compose_file_can_be_read_only_if_it_is_tracked(repo: Path, use: str) -> None:
    read(repo, use, "shared/base.yaml")
    shutil.copy(repo / "shared/base.yaml", repo / "shared/new.yaml")
    with refused():
        read(repo, use, "shared/new.yaml")


@pytest.mark.parametrize("target", ["../../outside", "../.git/HEAD", "../a.key"])
def test_tracked_link_does_not_make_its_target_readable(repo: Path, target: str) -> None:
    (repo / "a.key").write_text("A=b\n")
    (repo / "shared/link").symlink_to(target)
    git(repo, "add", ".")
    with refused():
        read(repo, "env_file: FILE", "shared/link")


@pytest.mark.parametrize(
    "use",
    [
        "env_file: ../../.git/config",
        "volumes: ['../../.git/refs:/a:ro']",
        "build: ../..",
        "build: {context: ., cache_to: ['type=local,dest=../../shared/app']}",
    ],
)
def test_git_directory_and_writing_are_refused(repo: Path, use: str) -> None:
    with refused():
        read(repo, use)


def test_compose_file_may_be_a_tracked_link_to_a_tracked_file(repo: Path) -> None:
    (repo / "stacks/web/link.yaml").symlink_to("../../shared/base.yaml")
    with refused():
        read(repo, SHARED, name="stacks/web/link.yaml")
    git(repo, "add", ".")
    read(repo, SHARED, name="stacks/web/link.yaml")


def test_untracked_compose_file_reads_nothing_of_the_repository(repo: Path) -> None:
    with refused():
        read(repo, SHARED, name="stacks/web/download.yaml")
    read(repo, "")
    with refused():
        read_job(
            JobFiles(tuple(str(repo / f"stacks/web/{n}.yaml") for n in ("compose", "download")))
        )


@pytest.mark.parametrize("home", [".", "stacks"])
def test_repository_that_contains_the_home_directory_is_refused(
    repo: Path, home: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(repo / home))
    with refused():
        read(repo, SHARED)


def test_tracked_file_is_refused_without_git(repo: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(repo))
    monkeypatch.setattr("tests.support.programs.PACKAGES", {})
    with refused():
        read(repo, SHARED)


def test_linked_work_tree_is_a_repository(repo: Path) -> None:
    git(repo, "commit", "-m", "Start")
    git(repo, "worktree", "add", "../linked")
    read(repo.parent / "linked", SHARED)


def test_configuration_of_the_repository_has_no_effect(repo: Path) -> None:
    git(repo, "config", "core.worktree", str(repo.parent))
    git(repo, "add", str(repo.parent / "outside"))
    git(repo, "config", "core.fsmonitor", f"touch {repo}/ran")
    read(repo, SHARED)
    with refused():
        read(repo, "env_file: ~/outside")
    assert not (repo / "ran").exists()


def test_git_file_does_not_join_another_repository(repo: Path) -> None:
    download = repo / "download"
    (download / "stacks/web").mkdir(parents=True)
    (download / ".git").write_text("gitdir: ../.git\n")
    with refused():
        read(download, "env_file: ../../../shared/app/a.env")


def test_unpacked_index_does_not_cover_the_files_that_were_there_before(repo: Path) -> None:
    downloads = repo.parent / "downloads"
    (downloads / "shared/app").mkdir(parents=True)
    (downloads / "shared/app/a.env").write_text("A=private\n")
    for name in ("stacks", ".git"):
        shutil.copytree(repo / name, downloads / name)
    with refused():
        read(downloads, SHARED)


def test_unpacked_index_does_not_cover_a_file_that_is_written_later(repo: Path) -> None:
    read(repo, SHARED)
    git(repo, "add", ".")
    os.utime(repo / ".git/index", (1e9, 1e9))  # as tar and unzip restore the time
    read(repo, SHARED)
    (repo / "shared/app/a.env").write_text("A=private\n")
    with refused():
        read(repo, SHARED)


@pytest.mark.parametrize("name", [".git/config", "../outside"])
def test_forged_name_in_the_index_is_ignored(repo: Path, name: str) -> None:
    stand_in = name.replace(".", "-")
    (repo / stand_in).parent.mkdir()
    shutil.copy(repo / name, repo / stand_in)
    git(repo, "add", ".")
    data = (repo / ".git/index").read_bytes()[:-20].replace(stand_in.encode(), name.encode())
    (repo / ".git/index").write_bytes(data + hashlib.sha1(data).digest())
    read(repo, SHARED)
    with refused():
        read(repo, "env_file: FILE", name)


@pytest.mark.parametrize("is_linked", [False, True])
def test_commit_is_named_as_git_describes_it(repo: Path, is_linked: bool) -> None:
    git(repo, "commit", "-m", "first")
    if is_linked:
        git(repo, "worktree", "add", "../linked")
        git(repo, "gc")
        repo = repo.with_name("linked")
    for edited in "untracked", "shared/base.yaml":
        (repo / edited).write_text("edited")
        found = commit_of(repo / "shared/base.yaml")
        described = subprocess.check_output(["git", "describe", "--always", "--dirty"], cwd=repo)
        assert found == described.decode().strip()
    assert not commit_of(repo.parent / "compose.yaml")


def test_finding_the_commit_runs_no_program_that_the_repository_names(repo: Path) -> None:
    git(repo, "commit", "-m", "first")
    for key in "core.fsmonitor", "filter.trap.clean":
        git(repo, "config", key, f"touch {repo}/ran; cat")
    (repo / ".gitattributes").write_text("* filter=trap\n")
    os.utime(repo / "shared/base.yaml", (0, 0))
    assert commit_of(repo / "shared/base.yaml")
    assert not (repo / "ran").exists()


def test_untracked_file_makes_the_commit_dirty_but_a_mode_does_not(repo: Path) -> None:
    git(repo, "commit", "-m", "first")
    (repo / "shared/base.yaml").chmod(0o755)
    assert commit_of(repo / "other.yaml") == commit_of(repo / "shared/base.yaml") + "-dirty"


def test_download_cannot_learn_the_commit_of_another_repository(repo: Path) -> None:
    git(repo, "commit", "-m", "first")
    (download := repo.with_name("download")).mkdir()
    (download / ".git").write_text(f"gitdir: {repo}/.git\n")
    assert not commit_of(download / "compose.yaml")
