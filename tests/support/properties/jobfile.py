"""Helpers for property/test_jobfile_properties.py, which other tests use too."""

from collections.abc import Callable
from typing import Any

import hypothesis.strategies as st

from cube.model.job import (
    CheckType,
    JobType,
    MountType,
    OnCheckFailure,
    OnPartition,
    OnUpdateFailure,
    Operator,
    Overlap,
    PlacementPolicy,
    RestartCondition,
    UpdateOrder,
)

NAMES = st.from_regex(r"[a-z0-9]([a-z0-9-]{0,8}[a-z0-9])?", fullmatch=True)
LINES = st.text(st.characters(exclude_categories=["Cc", "Cs", "Zl", "Zp"]), max_size=12)
TEXTS = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="\x00"), max_size=12)
MS = st.integers(0, 10 * 365 * 86_400_000)
DURATIONS = st.one_of(
    MS.map(lambda ms: ms / 1000), st.integers(0, 3600), st.sampled_from(["0s", "1h30m", "250ms"])
)
BYTES = st.one_of(st.integers(0, 1 << 50), st.sampled_from(["64KiB", "1.5GiB", "7"]))
ATTRIBUTES = st.sampled_from(["node.id", "node.os", "node.labels.a-b", "driver.docker.version"])
FILESYSTEMS = (
    {"fs_type": "nfs", "source": ":/uploads", "options": "addr=192.0.2.10"},
    {"fs_type": "cifs", "source": "//192.0.2.10/share"},
    {"fs_type": "ext4", "source": "/dev/sdb1", "options": "noatime"},
)


def enum_values(values: Any) -> st.SearchStrategy[str]:
    return st.sampled_from([value.value for value in values])


def optional(**keys: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, Any]]:
    return st.fixed_dictionaries({}, optional=keys)


@st.composite
def conditions(draw: st.DrawFn, /, **more: st.SearchStrategy[Any]) -> dict[str, Any]:
    operator = draw(enum_values(Operator))
    tree: dict[str, Any] = {"attribute": draw(ATTRIBUTES), "operator": operator}
    if operator in ("in", "not_in"):
        tree["value"] = draw(st.lists(LINES, min_size=1, max_size=3))
    elif operator == "matches":
        tree["value"] = draw(st.sampled_from(["^a+$", ".*", "x|y"]))
    elif operator not in ("exists", "not_exists"):
        tree["value"] = draw(st.one_of(LINES, st.integers(0, 99), st.booleans()))
    return tree | draw(optional(**more))


@st.composite
def checks(draw: st.DrawFn, ports: list[str]) -> dict[str, Any]:
    kinds = list(CheckType) if ports else [CheckType.EXEC]
    kind = draw(st.sampled_from(kinds))
    tree: dict[str, Any] = {"type": kind.value}
    if kind is CheckType.EXEC:
        tree["command"] = ["x", draw(TEXTS)]
    else:
        tree["port"] = draw(st.sampled_from(ports))
    if kind is CheckType.HTTP:
        tree["path"] = "/" + draw(st.from_regex(r"[a-z/?=]{0,9}", fullmatch=True))
    return tree | draw(
        optional(
            interval=st.integers(1, 99),
            timeout=st.integers(1, 99),
            start_period=st.integers(0, 59),  # shorter than any generated deadline
            healthy_after=st.integers(1, 9),
            unhealthy_after=st.integers(1, 9),
            on_failure=enum_values(OnCheckFailure),
        )
    )


@st.composite
def mounts(draw: st.DrawFn, number: int, process: bool) -> dict[str, Any]:
    stored = [MountType.SECRET, MountType.CONFIG]
    kind = draw(st.sampled_from(stored if process else list(MountType)))
    tree: dict[str, Any] = {"type": kind.value, "target": f"/mnt/{number}"}
    if kind in (MountType.SECRET, MountType.CONFIG):
        if process or draw(st.booleans()):
            tree["target"] = f"file-{number}"
        ids = st.integers(0, (1 << 32) - 2)
        modes = st.sampled_from(["0400", "444", "0777"])
        tree |= draw(optional(mode=modes, uid=ids, gid=ids, read_only=st.just(True)))
        return tree | {"source": draw(NAMES)}
    if kind is MountType.FILES:
        return tree | {"source": f"{draw(NAMES)}/cube-files@sha256:{'0' * 64}"}
    if kind is MountType.VOLUME:
        tree["source"] = "v" + draw(NAMES)
    elif kind is MountType.BIND:
        tree["source"] = "/" + draw(NAMES)
    elif kind is MountType.FILESYSTEM:
        tree |= draw(st.sampled_from(FILESYSTEMS))
        tree |= draw(optional(options_secret=NAMES, no_copy=st.booleans(), subpath=NAMES))
    else:
        tree["size"] = draw(BYTES)
    return tree | draw(optional(read_only=st.booleans()))


def ulimits(*names: str) -> st.SearchStrategy[dict[str, Any]]:
    return st.dictionaries(
        st.sampled_from(names),
        st.one_of(
            st.integers(-1, 99), st.just({"soft": 1, "hard": -1}), st.just({"soft": 1, "hard": 2})
        ),
    )


DOCKER = optional(
    init=st.booleans(),
    privileged=st.booleans(),
    read_only=st.booleans(),
    network_mode=st.sampled_from(["bridge", "none", "host", "container:x"]),
    cap_add=st.just(["NET_ADMIN"]),
    cap_drop=st.just(["ALL"]),
    devices=st.just(["/dev/null"]),
    gpus=st.one_of(st.just("all"), st.integers(0, 8)),
    ulimits=ulimits("memlock", "locks"),
    shm_size=BYTES,
    memory_swap=BYTES,
    security_opt=st.just(["no-new-privileges", "label=x"]),
    dns=st.just(["10.0.0.1", "::1"]),
    extra_hosts=st.just(["a:10.0.0.1"]),
    hostname=st.just("web.local"),
    labels=st.dictionaries(st.sampled_from(["a", "com.example/x", "é"]), TEXTS),
    pull=st.sampled_from(["missing", "always", "never"]),
    registry_secret=st.just("reg"),
    tty=st.booleans(),
    stdin_open=st.booleans(),
    healthcheck=st.booleans(),
    sysctls=st.dictionaries(st.sampled_from(["net.core.somaxconn", "kernel.shmmax"]), LINES),
    group_add=st.just(["video", "44"]),
    dns_opt=st.just(["ndots:1", "use-vc"]),
    dns_search=st.just(["example.com", "."]),
    domainname=st.just("a_b.c"),
    device_cgroup_rules=st.just(["c 189:* rmw"]),
    pid=st.just("host"),
    ipc=st.sampled_from(["host", "private", "none"]),
    uts=st.just("host"),
    cgroup=st.sampled_from(["host", "private"]),
    userns_mode=st.just("host"),
)


def without_hostname_conflict(docker: dict[str, Any]) -> dict[str, Any]:
    """Drop hostname and domainname if the container uses the host's UTS namespace."""
    own = ("hostname", "domainname") if "uts" in docker else ()
    return {key: value for key, value in docker.items() if key not in own}


def add_networking(draw: st.DrawFn, tree: dict[str, Any], static: Callable[[], int]) -> None:
    """Add aliases, networks, sites and port bindings, if the group's network mode allows them."""
    mode = "host" if "docker" not in tree else tree["docker"].get("network_mode")
    for port in tree["ports"].values():
        if mode != "host" and draw(st.booleans()):
            port["address"] = draw(st.sampled_from(["127.0.0.1", "::1"]))
        elif mode in (None, "host") and draw(st.booleans()):
            port["publish"] = static()
    if mode in (None, "host"):
        aliases = st.just([f"Alias_{static()}", f"x{static()}"])
        tree |= draw(optional(aliases=aliases, networks=st.lists(NAMES, unique=True, max_size=3)))
    if tree["ports"] and draw(st.booleans()):
        tree["ports"]["http"] = {"target": 80}
        tree["ingress"] = [f"a{static()}.example.com", f"example.com/{static()}"]


@st.composite
def groups(
    draw: st.DrawFn, job_type: str, others: list[str], static: Callable[[], int]
) -> dict[str, Any]:
    process = draw(st.booleans())
    names = draw(st.lists(NAMES, max_size=3, unique=True))
    ports = {}
    for name in names:
        port = {"target": draw(st.integers(1, 65535))}
        if draw(st.booleans()):
            port["host"] = static()
        ports[name] = port
    memory = draw(st.integers(6 << 20, 1 << 40))
    tree: dict[str, Any] = {
        "ports": {name: {**port, "protocol": "tcp"} for name, port in ports.items()},
        "mounts": [draw(mounts(number, process)) for number in range(draw(st.integers(0, 2)))],
        "ulimits": draw(ulimits("nofile", "core", "nproc")),
        "checks": draw(st.lists(checks(names), max_size=3)),
        "resources": {
            "memory": memory,
            "memory_max": draw(st.sampled_from([None, memory, memory + 1])),
            "cpu": draw(st.integers(0, 1000)) / 1000,
            "cpu_max": draw(st.sampled_from([None, 1000])),
            "disk": draw(BYTES),
            "pids": draw(st.integers(1, 9999)),
        },
        "depends_on": draw(st.lists(st.sampled_from(others), unique=True, max_size=2)),
    }
    if process:
        tree |= {"driver": "process", "command": ["x", *draw(st.lists(TEXTS, max_size=2))]}
    else:
        tree |= {"image": "busybox:1", "docker": draw(DOCKER.map(without_hostname_conflict))}
        if not tree["resources"]["memory_max"]:
            tree["docker"].pop("memory_swap", None)
        if names and tree["docker"].get("network_mode") in ("none", "container:x"):
            tree["docker"]["network_mode"] = "front"
        tree |= draw(optional(command=st.lists(TEXTS, max_size=2), entrypoint=st.just(["a"])))
    add_networking(draw, tree, static)
    if job_type != "system":
        tree["count"] = draw(st.integers(0, 9))
        tree["at_most_one"] = tree["count"] < 2 and draw(st.booleans())
    tree["on_partition"] = "stop" if tree.get("at_most_one") else draw(enum_values(OnPartition))
    if tree["on_partition"] == "stop":
        tree["lost_after"] = draw(st.sampled_from(["2s", 30, "1h"]))
    more = draw(
        optional(
            env=st.dictionaries(
                st.sampled_from(["A", "b.c", "É"]),
                st.one_of(
                    TEXTS,
                    st.integers(-9, 9),
                    st.floats(allow_nan=False, allow_infinity=False),
                    st.booleans(),
                    st.just({"secret": "db"}),
                ),
            ),
            user=st.sampled_from(["101", "a:b"]),
            working_dir=st.just("/srv"),
            stop_signal=st.sampled_from(["SIGTERM", "INT"]),
            stop_timeout=DURATIONS,
            shutdown_delay=DURATIONS,
            restart=optional(
                policy=enum_values(RestartCondition),
                attempts=st.integers(0, 9),
                delay=DURATIONS,
                max_delay=st.just("3650d"),
                window=st.integers(1, 9),
            ),
            reschedule=optional(
                attempts=st.integers(0, 9), delay=DURATIONS, max_delay=st.just("3650d")
            ),
            update=optional(
                parallelism=st.integers(1, 9),
                order=enum_values(UpdateOrder),
                min_healthy=st.integers(0, 59),
                deadline=st.integers(60, 99),
                on_failure=enum_values(OnUpdateFailure),
                canaries=st.integers(0, tree.get("count", 1)),
            ),
            placement=optional(
                policy=enum_values(PlacementPolicy),
                spread_over=st.lists(ATTRIBUTES, max_size=2),
                max_per_node=st.integers(0, 9),
                constraints=st.lists(conditions(), max_size=3),
                affinities=st.lists(conditions(weight=st.integers(-100, 100)), max_size=3),
            ),
        )
    )
    if tree.get("at_most_one"):
        more.get("update", {}).pop("order", None)
    return tree | more


@st.composite
def jobs(draw: st.DrawFn) -> dict[str, Any]:
    """Draw a valid job definition, as nested dicts and lists."""
    job_type = draw(enum_values(JobType))
    names = draw(st.lists(NAMES, min_size=1, max_size=3, unique=True))
    used = iter(range(1024, 2048))
    tree: dict[str, Any] = {"name": draw(NAMES), "type": job_type, "groups": {}}
    others = ["other-job/db"]
    for name in names:
        tree["groups"][name] = draw(groups(job_type, others, lambda: next(used)))
        others = [*others, name]
    if job_type == "cron":
        tree["cron"] = {"schedule": "*/5 0-6 * * MON", "overlap": draw(enum_values(Overlap))}
        if any(group.get("at_most_one") for group in tree["groups"].values()):
            tree["cron"]["overlap"] = draw(st.sampled_from(["forbid", "replace"]))
    return tree | draw(
        optional(priority=st.integers(1, 100), meta=st.dictionaries(LINES, TEXTS, max_size=2))
    )
