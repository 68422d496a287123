"""Tests for the shell header of the single-file executable.

The tests cover the errors that the header reports when unpacking fails, and the checks that it
makes before trusting an unpacked copy. A shell script stands in for Python. Each test runs with
this host's tools and with busybox.
"""

import ast
import io
import os
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path

import pytest

from cube.onefile.building import MACHINES, assemble
from cube.onefile.bundled import unpacked
from cube.onefile.downloads import read_pins

ROOT = Path(__file__).parents[3]
ROOT_ONLY = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
STAND_IN = f"""#!/bin/sh
while [ "$1" != -m ]; do shift; done
module=$2
shift 2
case $module in
  unpacked) exec {shlex.join([sys.executable, unpacked.__file__])} "$@" ;;
  *) printf '%s|' "$0" "$(umask)" "$CUBE_PROGRAM" "$@" ;;
esac
"""


class Host:
    """A fake host with the `cube` executable and a directory to unpack it into."""

    def __init__(
        self, directory: Path, shell: list[str], path: str, python: str = STAND_IN
    ) -> None:
        self.programs, self.file = directory / "programs", directory / "cube"
        self._shell, self._path = shell, path
        payload = directory / "payload"
        with tarfile.open(payload, "w:gz") as tar:
            for name, data in (
                ("bin/cube-python", python.encode()),
                ("lib/big", os.urandom(300_000)),
                ("lib/module.py", b"ANSWER = 42"),
            ):
                entry = tarfile.TarInfo(name)
                entry.mode, entry.size = 0o755, len(data)
                tar.addfile(entry, io.BytesIO(data))
        self.name = assemble(payload.read_bytes(), "1.2.3", os.uname().machine, self.file)

    def start(self, *arguments: str, before: str = "", **env: str) -> subprocess.Popen[str]:
        script = f'{before}\numask 027; exec "$@"'
        return subprocess.Popen(
            ["/bin/sh", "-c", script, "sh", *self._shell, str(self.file), *arguments],
            env={"PATH": self._path, "CUBE_PROGRAMS": str(self.programs)} | env,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, *arguments: str, before: str = "", **env: str) -> tuple[str, str]:
        return self.start(*arguments, before=before, **env).communicate(timeout=60)

    def output(self, *arguments: str) -> str:
        program = self.programs / self.name / "bin" / "cube-python"
        return "|".join([str(program), "0027", str(self.file), *arguments, ""])


@pytest.fixture(params=["host", "busybox"])
def host(request: pytest.FixtureRequest, tmp_path: Path) -> Host:
    if request.param == "host":
        return Host(tmp_path, ["/bin/sh"], os.environ["PATH"])
    return Host(tmp_path, ["busybox", "sh"], str(busybox_tools(tmp_path / "tools")))


def busybox_tools(directory: Path) -> Path:
    """Return a directory with busybox links for every program that the header needs."""
    busybox = shutil.which("busybox")
    if busybox is None:
        pytest.skip("needs apt-get install busybox-static")
    directory.mkdir()
    for tool in ("busybox", "gzip", "head", "id", "ls", "mkdir", "rm", "tail", "tar", "wc"):
        (directory / tool).symlink_to(busybox)
    return directory


def test_executable_unpacks_itself_on_first_start_and_reuses_the_files_later(host: Host) -> None:
    assert host.run("ps", "two words") == (host.output("ps", "two words"), "")
    (host.programs / host.name / "lib" / "big").unlink()
    assert host.run("ps") == (host.output("ps"), "")
    assert not (host.programs / host.name / "lib" / "big").exists(), "unpacked again"


def test_modules_are_compiled_when_they_are_unpacked(host: Host) -> None:
    host.run("ps")
    assert len(list((host.programs / host.name).glob("lib/__pycache__/module.*.pyc"))) == 1


@pytest.mark.parametrize(
    ("system", "why"),
    [("Linux riscv64", "this host is riscv64"), ("Darwin arm64", "this machine runs Darwin")],
)
def test_executable_for_another_system_names_it_and_unpacks_nothing(
    tmp_path: Path, system: str, why: str
) -> None:
    (uname := tmp_path / "other/uname").parent.mkdir()
    uname.write_text(f"#!/bin/sh\necho {system}\n")
    uname.chmod(0o755)
    host = Host(tmp_path, ["/bin/sh"], f"{uname.parent}:{os.environ['PATH']}")
    out, err = host.run("ps")
    assert out == "" and err.startswith(f"error: {host.file} is for ") and f"why: {why}\n" in err
    assert not host.programs.exists()


@pytest.mark.parametrize("entry", [".", "", "./"])
def test_relative_path_entry_does_not_run_a_tool_from_the_current_directory(
    host: Host, tmp_path: Path, entry: str
) -> None:
    for tool in ("id", "ls", "tar", "wc"):
        (tmp_path / tool).write_text(f"#!/bin/sh\n: > {tmp_path}/planted-ran\n")
        (tmp_path / tool).chmod(0o755)
    before = f"cd {tmp_path}; PATH={entry}:$PATH"
    assert host.run("ps", before=before) == (host.output("ps"), "")
    assert not (tmp_path / "planted-ran").exists()


def test_concurrent_starts_share_one_unpacked_copy(host: Host) -> None:
    started = [host.start("ps") for _ in range(4)]
    results = [process.communicate(timeout=60) for process in started]
    assert results == [(host.output("ps"), "")] * 4
    assert os.listdir(host.programs) == [host.name]


def test_truncated_or_damaged_executable_is_reported(host: Host) -> None:
    data = host.file.read_bytes()
    host.file.write_bytes(data[:-1000])
    out, err = host.run("ps")
    assert (out, err.splitlines()[0]) == ("", f"error: {host.file} is incomplete")
    host.file.write_bytes(data[:-5000] + bytes(4000) + data[-1000:])
    out, err = host.run("ps")
    assert (out, err.splitlines()[0]) == ("", f"error: {host.file} is damaged")
    assert os.listdir(host.programs) == []


def test_unpacked_copy_writable_by_others_is_not_run(host: Host) -> None:
    host.run("ps")
    copy = host.programs / host.name
    copy.chmod(0o775)
    out, err = host.run("ps")
    assert out == "" and f"other users can write to {copy}" in err
    copy.chmod(0o755)
    host.programs.chmod(0o777)
    out, err = host.run("ps")
    assert out == "" and f"other users can write to {host.programs}" in err
    host.programs.chmod(0o1777)  # Set the sticky bit, as on /tmp.
    assert host.run("ps") == (host.output("ps"), "")


def test_symlink_swapped_after_the_ownership_check_is_not_followed(
    host: Host, tmp_path: Path
) -> None:
    link, hostile = tmp_path / "link", tmp_path / "hostile"
    (hostile / host.name / "bin").mkdir(parents=True)
    (hostile / host.name / "bin/cube-python").symlink_to("/bin/echo")
    # The check calls `id` after it has resolved the path.
    (swap := tmp_path / "swap/id").parent.mkdir()
    swap.write_text(f"#!/bin/sh\n/bin/ln -sfn {hostile} {link}\necho {os.geteuid()}\n")
    swap.chmod(0o755)
    host.programs.mkdir()
    for _ in ("unpacks", "runs the copy"):
        link.unlink(missing_ok=True)
        link.symlink_to(host.programs)
        result = host.run("ps", before=f"PATH={swap.parent}:$PATH", CUBE_PROGRAMS=str(link))
        assert result == (host.output("ps"), "")


def test_newline_in_directory_name_cannot_spoof_the_ownership_check(
    host: Host, tmp_path: Path
) -> None:
    """The attacker hides a parent directory from `ls`, and embeds a forged line of `ls` output for
    that parent in a directory name.
    """
    parent = tmp_path / "shared"
    host.programs = parent / "a\nd 1 0 x\nd 1 0 y"
    (host.programs / host.name / "bin").mkdir(parents=True)
    (host.programs / host.name / "bin/cube-python").symlink_to("/bin/echo")
    parent.chmod(0o777)
    (race := tmp_path / "race/ls").parent.mkdir()
    race.write_text(
        f'#!/bin/sh\nfor word; do shift; case $word in {parent} | *" y") ;;\n'
        '*) set -- "$@" "$word" ;; esac; done\n'
        'PATH=${PATH#*:} exec ls "$@"\n'
    )
    race.chmod(0o755)
    assert host.run("ps", before=f"PATH={race.parent}:$PATH")[0] == ""


def test_unpacked_copy_that_is_a_symlink_is_not_run(host: Host, tmp_path: Path) -> None:
    host.run("ps")
    host.programs.chmod(0o1777)  # any user can create and swap the link
    (host.programs / host.name).rename(tmp_path / "moved")
    (host.programs / host.name).symlink_to(tmp_path / "moved")
    assert host.run("ps")[0] == ""


@pytest.mark.parametrize(
    "shell",
    ["/bin/sh", "bash --posix", pytest.param("busybox sh", marks=pytest.mark.needs("busybox"))],
)
def test_host_without_glibc_gets_a_clear_error(tmp_path: Path, shell: str) -> None:
    host = Host(tmp_path, shell.split(), os.environ["PATH"], "#!/lib/no-such-loader\n")
    out, err = host.run("ps")
    assert out == "" and "this host has no glibc" in err


def test_unpacked_copy_is_not_run_if_its_owner_cannot_be_checked(tmp_path: Path) -> None:
    tools = busybox_tools(tmp_path / "tools")
    host = Host(tmp_path, ["/bin/sh"], str(tools))
    assert host.run("ps") == (host.output("ps"), "")
    (tools / "ls").unlink()
    assert host.run("ps")[0] == ""


@ROOT_ONLY
def test_root_does_not_run_a_copy_owned_by_another_user(host: Host) -> None:
    host.run("ps")
    os.chown(host.programs / host.name, 1000, 1000)
    out, err = host.run("ps")
    assert out == "" and "other users can write" in err


@ROOT_ONLY
@pytest.mark.parametrize(
    ("options", "reason"),
    [("size=64k", "No space left"), ("noexec", "Permission denied"), ("ro", "ead-only")],
)
def test_unpack_directory_that_is_full_or_noexec_or_read_only_is_reported(
    host: Host, options: str, reason: str
) -> None:
    host.programs.mkdir()
    mount = f"mount -t tmpfs -o {options} tmpfs {host.programs}"
    result = subprocess.run(
        ["unshare", "--mount", sys.executable, "-c",
         "import subprocess, sys; subprocess.run(sys.argv[1], shell=True, check=True); "
         "sys.exit(subprocess.run(sys.argv[2:]).returncode)", mount,
         *host._shell, str(host.file), "ps"],
        env={"PATH": os.environ["PATH"], "CUBE_PROGRAMS": str(host.programs)},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert result.returncode == 1
    assert "error: cube cannot unpack itself" in result.stderr and reason in result.stderr


def test_cleanup_deletes_only_unpacked_copies_of_the_executable_that_are_not_in_use(
    tmp_path: Path,
) -> None:
    sleep = shutil.which("sleep")
    assert sleep is not None
    new, used, old, foreign, linked = (f"0.2.0-{digit * 12}" for digit in "12345")
    for name in (new, used, old, "backup-of-cube"):
        (tmp_path / name / "bin").mkdir(parents=True)
        shutil.copy(sleep, tmp_path / name / "bin" / "sleep")
        (tmp_path / name / "bin" / "cube-python").touch()
    (tmp_path / f"{unpacked.NEW}{old}.999999999").mkdir()
    for name in (
        foreign,
        "photos",
        f"{unpacked.NEW}ideas.txt",
        f"{unpacked.NEW}{new}.{os.getpid()}",
    ):
        (tmp_path / name).mkdir()
    (tmp_path / "notes.txt").touch()
    (tmp_path / linked).symlink_to("backup-of-cube")
    (tmp_path / "link").symlink_to(tmp_path)  # /opt may be a symlink
    kept = set(os.listdir(tmp_path)) - {old, f"{unpacked.NEW}{old}.999999999"}
    with subprocess.Popen([tmp_path / used / "bin" / "sleep", "1000"]) as process:
        unpacked.tidy(str(tmp_path / "link"), new)
        found = set(os.listdir(tmp_path))
        process.kill()
    assert found == kept
    unpacked.tidy(str(tmp_path), new)
    assert set(os.listdir(tmp_path)) == kept - {used}


@pytest.mark.parametrize("architecture", MACHINES)
def test_bundled_dependency_versions_match_the_tested_ones(architecture: str) -> None:
    tested = {
        line.partition("==")[0].lower().replace("_", "-"): line.strip().partition("==")[2]
        for line in (ROOT / "scripts/constraints.txt").read_text().splitlines()
        if "==" in line
    }
    pins = read_pins(architecture)
    from_pypi = [pin for pin in pins if not pin.urls[0].endswith((".conda", ".deb"))]
    packed = {pin.name.replace("_", "-"): pin.version for pin in from_pypi}
    assert {"python", "restic"} <= {pin.name for pin in pins}
    assert packed == {name: tested[name] for name in packed}, "try: scripts/tools/pin-packages"
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = {re.split(r"[=>]", one)[0] for one in project["dependencies"]}
    assert wanted <= set(packed), "name it in scripts/tools/pin-packages"


def test_the_scheduler_needs_no_linear_algebra() -> None:
    """The bundled numpy is built without linear algebra support."""
    for path in (ROOT / "cube").rglob("*.py"):
        text = path.read_text()
        if "import numpy" in text:
            assert not re.search(
                r"\b(dot|matmul|einsum|inner|vdot|linalg|corrcoef|cov|polyfit)\b", text
            ), path
            tree = ast.parse(text)
            assert not any(isinstance(node, ast.MatMult) for node in ast.walk(tree)), path
