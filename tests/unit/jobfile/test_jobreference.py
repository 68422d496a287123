"""Tests that the job file reference and `cube job init --all` cover every key in the model."""

import re
from collections.abc import Iterable, Iterator
from itertools import groupby

import pytest
from tables.drivers import ALLOWED, PROCESS_ALLOWED

from cube.jobfile.keys import SECTIONS
from cube.jobfile.read import parse_toml
from cube.jobfile.reference import default_of, type_of
from cube.jobfile.render import render
from cube.jobfile.section import REQUIRED
from cube.jobfile.skeleton import skeleton
from cube.jobfile.volumes import VOLUME
from cube.model.job import DriverName, GroupSpec, JobSpec, PortSpec, UpdatePolicy, VolumeOptions
from cube.model.security.privileges import ALLOW_WORDS, PROCESS_ALLOW_WORDS

WITH_ALL = """
name = "shop"
type = "cron"
external = ["secret/d"]
confidential = ["s3cr3t"]
cron.schedule = "0 0 * * *"
[groups.web]
image = "nginx"
ports.http.target = 80
ingress_h2c = true
depends_on = ["stock/api", "site"]
depends_on_started = ["stock/api"]
depends_on_restart = ["site"]
docker.new_privileges = true
docker.metadata = true
docker.log_file_size = "1MiB"
docker.log_files = 2
docker.post_start = [{ command = ["a"] }]
docker.pre_stop = [{ command = ["b"] }]
networks = ["a"]
network_aliases = ["a:b"]
links = ["c:d"]
templates = true
internal = true
disposable = true
time_limit = "1h"
ports.rtp = { target = 5000, publish = 5000, count = 100, protocol = "udp" }
mounts = [
  { type = "volume", source = "data", target = "/h", subpath = "h" },
  { type = "volume", source = "data", target = "/a" }, { type = "bind", source = "/b", target = "/b" },
  { type = "tmpfs", target = "/c" }, { type = "secret", source = "d" },
  { type = "config", source = "e", target = "/a/e", copy_to = "/a" },
  { type = "filesystem", fs_type = "nfs", source = ":/f", target = "/f", options = "ro", no_copy = true },
  { type = "filesystem", fs_type = "nfs", source = "/", target = "/g", options_secret = "g" },
]
checks = [{ type = "http" }, { type = "exec", command = ["true"] }]
placement.affinities = [{ attribute = "node.name", value = "n1" }]
[groups.site]
image = "nginx"
docker.volumes = ["/data"]
docker.platform = "linux/arm64"
ingress = "a.org"
ingress_image_port = true
ingress_tls = true
endpoint_mode = "dnsrr"
ingress_sticky_cookie = "a"
middlewares = [{ compress = true, allow = ["10.0.0.1"], basic_auth.secret = "a" }]
[volumes.data]
move = false
"""
USER_NAMED = ("groups", "groups.X.ports", "volumes")


def keys_of_the_model(tree: dict[str, object], path: str = "") -> Iterator[tuple[str, str]]:
    """Yield (table, key) for every key in a rendered job spec."""
    for key, value in tree.items():
        if path not in USER_NAMED:
            yield path, key
        name = "X" if path in USER_NAMED else key
        inner = f"{path}.{name}" if path else name
        for item in value if isinstance(value, list) else [value]:
            if isinstance(item, dict) and key not in (
                "keep",
                "basic_auth",
            ):  # documented as one key
                below = f"{inner}[]" if isinstance(value, list) else inner
                yield from keys_of_the_model(item, below)


def test_job_file_reference_documents_exactly_the_keys_in_the_model() -> None:
    model = set(keys_of_the_model(render(parse_toml(WITH_ALL.encode()))))
    autoscaled = b'name = "a"\ntype = "service"\ngroups.b = { image = "c", autoscale.max = 2 }'
    model |= set(keys_of_the_model(render(parse_toml(autoscaled))))
    model |= {("volumes.X", key) for key in VOLUME.render(VolumeOptions(max_loss_ms=60_000))}
    model |= set(
        keys_of_the_model(
            render(parse_toml(b'max_loss = "1m"\nfailover = "manual"\n' + autoscaled))
        )
    )
    sections = {("", "cron"), ("", "groups"), ("", "volumes")} | {("groups.X", name) for name in (
        "resources", "ports", "mounts", "checks", "restart", "reschedule", "update", "placement", "docker",
    )}  # fmt: skip
    sections |= {("groups.X.docker", "post_start"), ("groups.X.docker", "pre_stop")}
    sections |= {("groups.X", "middlewares"), ("groups.X", "autoscale")}
    documented = {(path, key) for path, section in SECTIONS.items() for key in section.documented}
    assert model - sections == documented, "each key needs a help text"


@pytest.mark.parametrize(
    ("section", "key", "type_", "default"),
    [
        ("", "priority", "1 to 100", "50"),
        ("", "type", "`service`, `batch`, `system`, `cron`", REQUIRED),
        ("cron", "timezone", "string", '"UTC"'),
        ("groups.X", "command", "list of strings", ""),
        ("groups.X.resources", "disk", "size", "0"),
        ("groups.X.resources", "cpu_max", "cores", ""),
        ("groups.X.checks[]", "interval", "duration, at least 100ms", '"10s"'),
        ("groups.X.checks[]", "command", "list of strings", REQUIRED),
        ("groups.X.mounts[]", "exec", "`true`, `false`", "false"),
        ("groups.X.placement", "constraints", "list of tables", ""),
        ("groups.X.docker", "pull", "`missing`, `always`, `never`", '"missing"'),
    ],
)
def test_documented_types_and_defaults_match_the_job_file_parser(
    section: str, key: str, type_: str, default: str
) -> None:
    assert (type_of(section, key), default_of(section, key)) == (type_, default)


def test_every_field_of_the_model_has_a_job_file_key() -> None:
    declared = {
        (type(section.defaults), key.field)
        for section in SECTIONS.values()
        for key in section.keys.values()
    }
    fields = {(model, field) for model, _ in declared for field in model.__struct_fields__}
    # these fields have no keys of their own, because they follow from other keys
    assert fields - declared == {
        (GroupSpec, "env_services"),
        (GroupSpec, "own_sites"),
        (GroupSpec, "shares_volumes"),
        (PortSpec, "any_host"),
        (UpdatePolicy, "is_adaptive"),
        (UpdatePolicy, "prefers_start_first"),
        (VolumeOptions, "is_backup_explicit"),
        (VolumeOptions, "is_pause_max_explicit"),
        (VolumeOptions, "keep_weekly"),
        (VolumeOptions, "keep_monthly"),
    }


def test_every_driver_allow_option_is_documented() -> None:
    assert list(ALLOWED) == list(ALLOW_WORDS)
    assert list(PROCESS_ALLOWED) == list(PROCESS_ALLOW_WORDS)


# Keys that conflict with other keys in the template, or that refer to another network.
CONFLICTING_KEYS = (
    "#network_mode",
    "#uts",
    "#max_loss",
    "#ulimits = { nofile = 1024 }",
    "#[cron]",
    "#[groups.web.autoscale]",
    "#lost_after",
    "#time_limit",
    "#everywhere",
    "#name",
    "#address",
)


def with_keys(lines: list[str], chosen: Iterable[int]) -> JobSpec:
    """Parse the job template with the chosen lines uncommented.

    If this enables the [cron] table, the job's type is changed to cron.
    """
    chosen = set(chosen)
    text = "\n".join(line[1:] if number in chosen else line for number, line in enumerate(lines))
    return parse_toml(
        (text.replace('"service"', '"cron"') if "\n[cron]" in text else text).encode()
    )


@pytest.mark.parametrize("driver", [DriverName.DOCKER, DriverName.PROCESS])
def test_full_job_template_stays_valid_when_any_key_is_uncommented(driver: DriverName) -> None:
    lines = skeleton("shop", driver).replace('"keep"', '"stop"').splitlines()
    assert with_keys(lines, ()).groups["web"].driver is driver
    tables = [
        list(group)
        for is_empty, group in groupby(range(len(lines)), lambda n: not lines[n])
        if not is_empty
    ]
    together: list[int] = []
    for table in tables:
        keys = [number for number in table if re.match(r"#\S", lines[number])]
        if keys and lines[keys[0]].startswith("#["):
            with_keys(lines, keys)  # a commented-out table must be enabled as a whole
        for number in keys:
            if not lines[keys[0]].startswith("#["):
                needs = "#on_partition" if lines[number].startswith("#lost_after") else "#-"
                if lines[number].startswith("#depends_on_"):
                    needs = "#depends_on ="
                if lines[number].startswith("#time_limit"):
                    with_keys([line.replace('"service"', '"batch"') for line in lines], [number])
                    continue
                with_keys(
                    lines, [number, *(index for index in keys if lines[index].startswith(needs))]
                )
        if keys and not lines[keys[0]].startswith(CONFLICTING_KEYS):
            together += [
                number for number in keys if not lines[number].startswith(CONFLICTING_KEYS)
            ]
    assert len(together) > 60
    with_keys(lines, together)


def test_full_job_template_contains_every_documented_key() -> None:
    text = skeleton("shop", DriverName.DOCKER)
    for section in SECTIONS.values():
        for key in section.documented:
            assert re.search(rf"(^#?|[{{,] ){key} = ", text, re.M), key
