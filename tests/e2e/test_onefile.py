"""Tests that build the single-file executable and use it on a host without Python."""

import contextlib
import gzip
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import docker
import docker.errors
import pytest

from cube.onefile import building, staging
from tests.contract.docker_rig import engine_for_tests
from tests.e2e.clean_root import CleanRoot, populate_root
from tests.e2e.harness import ROOT, wait_for

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
    pytest.mark.needs("busybox", "ip"),
]
DOCKERFILE = ROOT / "scripts" / "image" / "Dockerfile"
HELLO = "cube run --yes --name hi -- sh -c 'echo $$ >/tmp/pid; exec sleep 100000'"
AGENT = "echo $$ >/tmp/agent; exec cube agent --insecure --data-dir /var/cube >>/tmp/agent.log 2>&1"
LOAD_COMMANDS = (
    "import cube.cli, importlib, pkgutil; "
    "[importlib.import_module(one.name) "
    'for one in pkgutil.walk_packages(cube.cli.__path__, "cube.cli.")]'
)
PRINT_API = (
    "from cube.api.openapi.document import document; from cube.api.routes import ROUTES; "
    "import json; print(json.dumps(document(ROUTES), sort_keys=True))"
)
PRINT_ANNOTATIONS = "from cube.model.units import format_duration as f; print(f.__annotations__)"
DNS_OPTIONS = {
    "rfc2136": "server=127.0.0.1:9 key_name=cube key_secret=c2VjcmV0",
    "powerdns": "pdns_server=http://127.0.0.1:9 auth_token=secret",
}
END_AGENT = "kill $(cat /tmp/agent)"


def version_line() -> str:
    return f"cube {staging.version_of(staging.read_sources())} (linux/amd64)\n"


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("onefile") / "cube"
    done = subprocess.run(
        [ROOT / "scripts" / "build", "--out", out], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert re.search(r"^numpy \S+ +\d", done.stdout, re.M), done.stdout
    return out


@pytest.mark.variation
def test_single_file_build_is_reproducible(built: Path) -> None:
    # Use the lowest gzip level, because higher levels would double the test's run time.
    payload, _ = building.pack(staging.stage("amd64", staging.read_sources(), print), level=1)
    head, magic, packed = built.read_bytes().partition(b"\n\x1f\x8b")
    assert b"exec" in head
    first, second = gzip.decompress(magic[1:] + packed), gzip.decompress(payload)
    assert hashlib.sha256(first).digest() == hashlib.sha256(second).digest()


@pytest.mark.needs("aarch64-linux-gnu-gcc-12")
def test_compiled_modules_match_their_sources(tmp_path: Path) -> None:
    subprocess.run([ROOT / "scripts/tools/compile-immutables", tmp_path], check=True)
    committed = staging.read_sources(ROOT / "cube" / staging.COMPILED)
    assert staging.read_sources(tmp_path) == committed, "try: scripts/tools/compile-immutables"


@pytest.fixture
def host(built: Path, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[CleanRoot]:
    root = CleanRoot(tmp_path / "host", getattr(request, "param", ""))
    shutil.copy(built, root.root / "bin" / "cube")
    yield root
    root.end()


def test_hosts_drop_annotations_except_those_that_describe_the_api(host: CleanRoot) -> None:
    host.run("cube version")
    python = "/opt/cube/*/bin/cube-python -IS -c"
    assert host.run(f"{python} '{PRINT_ANNOTATIONS}'") == "{}\n"
    on_host = json.loads(host.run(f"{python} '{PRINT_API}'"))
    in_source = json.loads(subprocess.check_output([sys.executable, "-c", PRINT_API]))
    del on_host["info"]["version"], in_source["info"]["version"]
    assert on_host == in_source


@pytest.mark.docker
def test_single_file_runs_processes_and_containers_on_host_without_python(
    built: Path, tmp_path: Path
) -> None:
    host = CleanRoot(tmp_path / "host", engine_for_tests().removeprefix("unix://"))
    try:
        shutil.copy(built, host.root / "bin" / "cube")
        assert host.run("command -v python3", code=127) == ""
        assert host.run("cube version") == version_line()
        # Every command must load without the modules that the build omits.
        host.run(f"/opt/cube/*/bin/cube-python -IS -c '{LOAD_COMMANDS}'")
        # Without its extension module, immutables would silently fall back to slow Python code.
        host.run("/opt/cube/*/bin/cube-python -IS -c 'import immutables._map'")
        # A cube.py in the working directory must not shadow the bundled package.
        (host.root / "cube.py").write_text("raise SystemExit('not this one')")
        log = host.root / "tmp" / "dev.log"
        log.touch()
        dev = host.start("echo $$ >/tmp/pid; exec cube dev --run hello >/tmp/dev.log 2>&1")
        wait_for("dev is up", lambda: "Ctrl-C stops" in log.read_text() or dev.poll() is not None)
        assert log.read_text().count("hello.web.") > 3, log.read_text()
        assert host.run("cube ps hello").count("healthy") == 3
        assert host.run("cube exec hello.web.1 -- echo hi there") == "hi there\n"
        host.run("cube notify add hook json://127.0.0.1:9")
        assert "the connection failed" in host.run("cube notify test hook 2>&1", code=1)
        for provider, options in DNS_OPTIONS.items():
            host.run(f"printf '%s\\n' {options} | cube secret set dns/credentials")
            change = f"cube cluster settings dns_provider={provider} dns_zone=example.test 2>&1; :"
            assert "the DNS provider cannot be reached" in host.run(change)
        host.run("cube run --detach --name box --image busybox:latest -- sleep 100000")
        wait_for("a container runs", lambda: "running" in host.run("cube ps box"))
        host.run("kill -INT $(cat /tmp/pid)")
        assert dev.wait(60) == 0, log.read_text()
    finally:
        host.end()


@pytest.mark.variation
def test_replacing_the_executable_upgrades_agent_without_restarting_tasks(
    built: Path, host: CleanRoot
) -> None:
    host.run("cube version")  # otherwise the next two commands would each unpack a copy
    agent = host.start(AGENT)
    wait_for("a leader", lambda: host.start("cube node ls").wait() == 0)
    host.run(HELLO)
    pid = (host.root / "tmp" / "pid").read_text()
    (old,) = (host.root / "opt" / "cube").iterdir()

    # Simulate a new release by changing only the build's name.
    newer = built.read_bytes().replace(
        old.name.encode(), (new := f"{old.name[:-4]}next").encode(), 1
    )
    (host.root / "bin" / "cube.new").write_bytes(newer)
    host.run("chmod 755 /bin/cube.new; mv /bin/cube.new /bin/cube; cube ps hi")
    assert {path.name for path in old.parent.iterdir()} == {old.name, new}
    host.run(END_AGENT)
    agent.wait(60)
    agent = host.start(AGENT)
    wait_for("the new agent", lambda: "running" in host.start("cube ps hi").communicate()[0])
    assert host.run(f"readlink /proc/{pid.strip()}/exe") == "/bin/busybox\n"
    assert old.exists(), "the task's supervisor runs from it"

    host.run("cube rm --yes hi")
    wait_for("its supervisor ended", lambda: old.name not in host.run("ls -l /proc/*/exe 2>&1; :"))
    host.run(END_AGENT)
    agent.wait(60)
    host.start(AGENT)
    wait_for("the old copy is deleted", lambda: not old.exists())


@pytest.mark.variation
@pytest.mark.docker
def test_docker_image_builds_from_the_single_file_executable(built: Path, tmp_path: Path) -> None:
    host = engine_for_tests()
    populate_root(tmp_path / "base")
    context = tmp_path / "context"
    context.mkdir()
    shutil.copy(built, context / "cube")
    subprocess.run(["tar", "-C", tmp_path / "base", "-cf", tmp_path / "base.tar", "."], check=True)
    client = docker.APIClient(base_url=host)
    client.import_image_from_file(str(tmp_path / "base.tar"), repository="cube-test-base")
    env = {**os.environ, "DOCKER_HOST": host}
    build = ["docker", "build", "--build-arg", "BASE=cube-test-base", "-f", str(DOCKERFILE)]
    try:
        # Tag the first Docker build stage so that its image can be removed afterwards.
        for options in (["--target", "unpacked", "-t", "cube-test-unpacked"], ["-t", "cube-test"]):
            done = subprocess.run(
                [*build, *options, context], env=env, capture_output=True, text=True, check=False
            )
            assert done.returncode == 0, done.stdout + done.stderr
        run = ["docker", "run", "--rm", "--network", "none", "cube-test", "--version"]
        output = subprocess.run(run, env=env, capture_output=True, text=True, check=True).stdout
        assert output == version_line()
    finally:
        for image in ("cube-test", "cube-test-unpacked", "cube-test-base"):
            with contextlib.suppress(docker.errors.ImageNotFound):
                client.remove_image(image, force=True)
        client.close()
