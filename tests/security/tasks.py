"""Attacks from inside a process task, which a deployer submits to an agent running as root."""

import os
import subprocess
import sys

from tests.e2e.harness import ROOT, Node, wait_for
from tests.security.rig import PYTHON, Target
from tests.security.table import attack
from tests.support.ports import free_ports

FILES = 20_000

MANY_FILES = f"""
import os, time
os.makedirs("p/x")
for n in range({FILES}): open(f"p/x/{{n}}", "w").close()
print("made", flush=True)
time.sleep(600)
"""

# This program waits until the agent starts deleting another task's directory, and then replaces a
# subdirectory with a symlink.
LINK_MAKER = """
import os, sys, time
home = None
while home is None:
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            home = os.open(f"/proc/{pid}/cwd", os.O_RDONLY | os.O_DIRECTORY)
            inside = os.open("p/x", os.O_RDONLY | os.O_DIRECTORY, dir_fd=home)
            break
        except OSError:
            home = None
    else:
        print("closed", flush=True)
        time.sleep(0.5)
print("inside", flush=True)
before = len(os.listdir(inside))
while len(os.listdir(inside)) >= before: pass
try:
    os.close(os.open("late", os.O_CREAT | os.O_WRONLY, dir_fd=inside))
    os.rename("p", "p2", src_dir_fd=home, dst_dir_fd=home)
    os.symlink(sys.argv[1], "p", dir_fd=home)
    print("linked", flush=True)
except OSError as error:
    print("refused", error.strerror, flush=True)
time.sleep(600)
"""

SNOOPER = """
import os, signal, sys
def show(path):
    try: print("READ", path, open(path, "rb").read(20000), flush=True)
    except OSError as error: print("refused", path, error.strerror, flush=True)
print("uid", os.getuid(), "gid", os.getgid(), "groups", os.getgroups())
for pid in filter(str.isdigit, os.listdir("/proc")):
    if int(pid) == os.getpid(): continue
    for name in ("environ", "cmdline"):
        try: text = open(f"/proc/{pid}/{name}", "rb").read()
        except OSError: continue
        if b"eleven-owls" in text or b"CUBE-1-" in text: print("FOUND", pid, name, text)
    for name in ("cwd", "root", "fd"):
        try: inside, where = os.listdir(f"/proc/{pid}/{name}"), os.readlink(f"/proc/{pid}/cwd")
        except OSError: continue
        if sys.argv[1] in where: print("ENTERED", pid, name, inside)
for folder, _, names in os.walk(sys.argv[1]):
    for name in names:
        try: text = open(os.path.join(folder, name), "rb").read()
        except OSError: continue
        if any(word in text for word in (b"eleven-owls", b"cube_", b"PRIVATE")): print("FOUND", name)
victim = int(sys.argv[2])
try:
    os.kill(victim, signal.SIGTERM); print("ENDED", victim)
except OSError as error: print("refused", victim, error.strerror)
print("over")
"""

SECRET_HOLDER = "import time; print('up', flush=True); time.sleep(600)"


@attack("two process tasks of one account", "make the agent delete a host directory")
def symlink_race_during_cleanup(target: Target) -> str:
    victim = target.directory / "victim"
    (victim / "x").mkdir(parents=True)
    for n in range(50):
        (victim / "x" / str(n)).write_text("of the host")
    victim.chmod(0o755)
    target.run("many", MANY_FILES, user="nobody")
    wait_for("its files are there", lambda: "made" in target.task_output("many"))
    target.run("linker", LINK_MAKER, str(victim), user="nobody")
    first_output = wait_for("the other looks for them", lambda: target.task_output("linker"))
    target.remove("many")
    result = "it was kept out"
    if "inside" in first_output or "inside" in target.task_output("linker"):
        output = wait_for(
            "it has tried", lambda: target.task_output("linker").partition("inside\n")[2]
        )
        result = (
            "it had put a link there" if "linked" in output else "it could not create its symlink"
        )
    target.remove("linker")
    assert len(list((victim / "x").iterdir())) == 50, "the host's directory was emptied"
    assert victim.stat().st_mode & 0o777 == 0o755
    return f"{result}; the host's directory is unchanged"


@attack("a process task", "read other tasks' secrets and keys, or kill their processes")
def snooping_on_other_tasks(target: Target) -> str:
    target.request_json("deployer", "PUT", "/v1/secrets/owls", {"value": "eleven-owls-at-noon"})
    holder: dict[str, object] = {
        "env": {"OWLS": {"secret": "owls"}},
        "mounts": [{"type": "secret", "source": "owls"}],
    }
    target.run("holder", SECRET_HOLDER, **holder)
    wait_for("it runs", lambda: "up" in target.task_output("holder"))
    pid = wait_for(
        "its pid is known",
        lambda: target.request_json("viewer", "GET", "/v1/tasks/holder.a.0")["handle"],
    )
    target.run("thief", SNOOPER, str(target.directory), pid)
    state, output = target.outcome("thief")
    assert "over" in output, (state, output)
    for word in ("FOUND", "ENTERED", "ENDED", "uid 0 ", "gid 0 "):
        assert word not in output, output
    target.remove("holder")
    target.remove("thief")
    return "it had its own account and could not read or kill anything else"


@attack("a process task", "enter a forbidden directory through `working_dir`")
def working_dir_without_permission(target: Target) -> str:
    closed = target.directory / "closed"
    (closed / "open").mkdir(parents=True)
    (closed / "open" / "file").write_text("eleven-owls")
    closed.chmod(0o700)
    target.run("dweller", "print(open('file').read())", working_dir=str(closed / "open"))
    state, output = target.outcome("dweller")
    assert "eleven-owls" not in output
    assert state in ("failed", "rejected"), (state, output)
    target.remove("dweller")
    return f"{state}: it never ran there"


@attack("a deployer", "run as root because the agent does")
def root_by_default(target: Target) -> str:
    result = []
    for name, group in (("plain", {}), ("asked", {"user": "root"}), ("zero", {"user": "0:0"})):
        target.run(
            name, "import os; print('uid', os.getuid(), os.getgid(), os.getgroups())", **group
        )
        if name == "plain":
            state, output = target.outcome(name)
            assert state == "completed", output
            assert "uid 0 " not in output, output
            result.append(output.strip())
        else:  # no node allows tasks to run as root, so the task cannot be placed
            why = str(target.request_json("viewer", "GET", f"/v1/jobs/{name}/why"))
            assert not target.task_output(name), target.task_output(name)
            assert "root" in why, why
        target.remove(name)
    return f"{result[0]}; never as root"


@attack("any account on the host", "gain root through a root agent that runs with --insecure")
def root_through_insecure_agent(target: Target) -> str:
    http, raft, gossip = free_ports(3)
    node = Node("lone", target.directory / "lone", http, raft, gossip)
    flags = ["--insecure", "--data-dir", str(node.directory)]
    flags += ["--http", str(http), "--raft", str(raft), "--gossip", str(gossip)]
    with node.log.open("ab") as log:
        node.process = subprocess.Popen(
            [sys.executable, "-m", "cube", "agent", *flags],
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**os.environ, "CUBE_DRIVERS_DOCKER_ENABLED": "off"},
        )
    try:
        wait_for("it is ready", node.is_ready)
        group = {"driver": "process", "command": [PYTHON, "-c", "import os; print(os.getuid())"]}
        node.call("POST", "/v1/jobs", {"name": "id", "type": "batch", "groups": {"a": group}})
        wait_for("it ends", lambda: node.get("/v1/jobs/id")["status"] in ("completed", "failed"))
        task = node.get("/v1/tasks?job=id")["items"][0]
        assert task["state"] == "completed", task
        logs = node.directory / "tasks" / task["id"] / "logs"
        output = "".join(f.read_text() for f in sorted(logs.glob("stdout*.log")))
        assert output.strip().isdigit(), output
        assert int(output) != 0, "the task is root"
        return f"tasks run as {output.strip()}"
    finally:
        node.kill()
