"""Tests for variable interpolation, env files and `extends` in compose files."""

from collections.abc import Iterator, Mapping
from typing import Any

import pytest

from cube.compose.dotenv import FILE_BYTES_MAX, read_dotenv
from cube.compose.interpolate import CHARS_MAX, VALUE_CHARS_MAX, Interpolation
from cube.compose.project import API, Composed, FilesWanted, parse_compose
from cube.compose.surroundings import ProjectInputs
from cube.model.parsing.tree_reader import Errors
from tests.unit.compose.composing import around, composed, errors, extended, service

VARIABLES = {"A": "a", "EMPTY": "", "_x1": "under", "LONG": "x" * 1000}


def interpolate(text: str) -> str:
    found = Errors()
    value = Interpolation(found, VARIABLES).text("p", text)
    assert not found.found
    return value


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("$A", "a"), ("${A}", "a"), ("x$A.y", "xa.y"), ("$Ay", ""), ("$_x1", "under"), ("$$A", "$A"),
        ("$$$$", "$$"), ("$$$A", "$a"), ("${A:-d}", "a"), ("${B:-d}", "d"), ("${EMPTY:-d}", "d"),
        ("${EMPTY-d}", ""), ("${B-d}", "d"), ("${B:-}", ""), ("${A:+o}", "o"), ("${EMPTY:+o}", ""),
        ("${EMPTY+o}", "o"), ("${B+o}", ""), ("${A:?e}", "a"), ("${EMPTY?e}", ""), ("${B:-$A}", "a"),
        ("${B:-${C-${A}}}", "a"), ("${B:-x}y}", "xy}"), ("${B:-{}}", "{}"), ("${B:-a-b:c}", "a-b:c"),
        ("${B:-$$}", "$"), ("$B", ""), ("${B:-:?-+}", ":?-+"),
        ("$", "$"), ("cost $5, $A", "cost $5, a"), ("$2y$05$.x", "$2y$05$.x"),
        ("${B:-$2y$05$/}", "$2y$05$/"), ("${A:-http://a/{id}}", "a"), ("${B:-/{id}/x}", "/{id}/x"),
    ],
)  # fmt: skip
def test_interpolation_expands_variables_and_defaults(text: str, value: str) -> None:
    assert interpolate(text) == value


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("${}", "has no variable name after ${ (use $$ for a literal dollar sign)"),
        ("${1A}", "has no variable name after ${"),
        ("${A", "is missing a closing }"),
        ("${B:-${A}", "is missing a closing }"),
        ("${A!x}", "is not a valid variable reference (accepted: ${VAR} ${VAR:-default}"),
        ("${A:x}", "is not a valid variable reference"),
        ("${A/x/y}", "is not a valid variable reference"),
        ("${B:?}", "B is not set: a value is required (set B, or add it to .env)"),
        ("${EMPTY:?why $A}", "EMPTY is not set: why a"),
        ("${B?x}", "B is not set: x"),
        ("${B:-" * 9 + "}" * 9, "defaults nested more than 8 levels deep"),
        ("$A" + "x" * VALUE_CHARS_MAX, "characters long"),
    ],
)  # fmt: skip
def test_malformed_or_missing_required_variable_is_reported(text: str, problem: str) -> None:
    file = {"services": {"web": {"image": "nginx", "environment": {"V": text}}}}
    found = errors(file, around(VARIABLES))
    assert problem in found["services.web.environment.V"]


def test_total_size_of_interpolated_values_is_limited() -> None:
    tree = {"services": {"web": {"image": "x", "labels": ["$LONG" * 1000] * 5}}}
    surroundings = around(VARIABLES)
    assert "too long after variable substitution" in " ".join(errors(tree, surroundings).values())


class CountingVariables(Mapping[str, str]):
    """A mapping that holds only the variable A and counts its lookups."""

    def __init__(self, value: str) -> None:
        self.value, self.asked = value, 0

    def __getitem__(self, key: str) -> str:
        self.asked += 1
        return {"A": self.value}[key]

    def __iter__(self) -> Iterator[str]:
        return iter("A")

    def __len__(self) -> int:
        return 1


@pytest.mark.parametrize("text", ["$A" * 30_000, "${A:-x}" * 9_000])
def test_interpolation_stops_early_when_one_value_exceeds_the_size_limit(text: str) -> None:
    found, variables = Errors(), CountingVariables("x" * (CHARS_MAX // 4))
    assert Interpolation(found, variables).text("v", text) == text
    assert [item.problem for item in found.found] == ["is too long after variable substitution"]
    assert variables.asked <= 20


def test_unset_variable_is_reported_once_however_often_it_is_used() -> None:
    tree = {"services": {"web": {"image": "x$NOPE", "user": "u$NOPE", "mem_limit": "64m"}}}
    assert composed(tree).notes == (
        "services.web.image and 1 more: NOPE is not set, and defaults to an empty string; set it "
        "in .env, or use $$ for a literal $",
    )


def test_mapping_keys_are_not_interpolated() -> None:
    assert service({"environment": {"$A": "x"}}).env == {"$A": "x"}


def test_booleans_and_numbers_are_parsed_from_interpolated_strings() -> None:
    group = service(
        {"read_only": "${RO}", "scale": "${N}", "init": "on", "ulimits": {"nofile": "${N}"}},
        around({"RO": "TRUE", "N": "4"}),
    )
    assert (group.docker.read_only, group.docker.init, group.count) == (True, True, 4)
    assert group.ulimits[0].soft == 4


def test_api_rejects_compose_file_that_needs_local_variables_or_files() -> None:
    text = b"""
name: shop
services:
  web:
    image: nginx:${TAG}
    env_file: [a.env]
    label_file: labels
    environment: [HOME, "A=${B:-d}"]
    volumes: ["./x:/x", "~/y:/y"]
"""
    surroundings = around({}, {"a.env": "", "labels": ""})
    assert composed(text.replace(b"${TAG}", b"1").decode(), surroundings).spec.name == "shop"
    found = errors(text.decode(), API)
    assert set(found) == {
        "services.web.image",
        "services.web.env_file[0]",
        "services.web.label_file",
        "services.web.environment",
        "services.web.volumes[0]",
        "services.web.volumes[1]",
    }
    assert "TAG is not set: no variables were sent to the API" in found["services.web.image"]
    assert "deploy with `cube run FILE`" in found["services.web.env_file[0]"]
    assert errors("services: {web: {image: x}}", API)["name"].startswith(
        "is required when deploying through the API"
    )


def test_compose_parser_asks_its_caller_for_the_contents_of_each_env_file() -> None:
    data = b"services: {web: {image: 'x:$T', env_file: ['$F'], mem_limit: 9m}}"
    surroundings = ProjectInputs("/srv", "", "shop", {})
    assert parse_compose(data, surroundings) == FilesWanted((".env",))
    files: dict[str, bytes | None] = {".env": b"F=a.env\nT=1\n"}
    surroundings = ProjectInputs("/srv", "", "shop", {"T": "2"}, files)
    assert parse_compose(data, surroundings) == FilesWanted(("a.env",))
    found = parse_compose(
        data, ProjectInputs("/srv", "", "shop", {"T": "2"}, {**files, "a.env": b"X=${F}\n"})
    )
    assert isinstance(found, Composed)
    assert found.spec.groups["web"].env == {"X": "a.env"}
    assert found.spec.groups["web"].image == "x:2", "the environment wins over .env"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("A", None),
        ("A B=c", 'a.env:1: is not in the form NAME=VALUE'),
        ("\n=x", 'a.env:2: is not in the form NAME=VALUE'),
        ("A/B=x", "is not in the form NAME=VALUE"),
        ("A='x", "a.env:1: is missing a closing '"),
        ('A="x\ny', 'a.env:1: is missing a closing "'),
        ('A="x\n"y/z', 'a.env:2: is not in the form NAME=VALUE'),
        ("A=${", "a.env:1: "),
        ("A=${ 1}", "has no variable name"),
        ("A=x\n" * 140_000, "bytes long"),
        ("\xa7=x", "is not in the form NAME=VALUE"),
    ],
)  # fmt: skip
def test_malformed_env_file_line_is_reported(text: str, problem: str | None) -> None:
    found = Errors()
    values = read_dotenv("a.env", text.encode(), {"A": "set"}, found)
    if problem is None:
        assert values == {"A": "set"}
        assert not found.found
    else:
        assert any(problem in str(error) for error in found.found)


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("A=", ""), ("A= x y ", "x y"), ("A=x#y", "x#y"), ("A=x #y", "x"), ("A='#'", "#"),
        ("A='a\nb'", "a\nb"), ("A=\"a\nb\"", "a\nb"), (r'A="a\nb\t\"q\" \\ \$A"', 'a\nb\t"q" \\ $A'),
        (r"A='a\nb'", r"a\nb"), ("A=\"$S\"", "s"), ("A='$S'", "$S"), ("A=${S}$S", "ss"),
        ("export A=x", "x"),
        ("A: x", "x"), ("A = x", "x"), ("A=x=y", "x=y"), ("A='x' # why", "x"), ("\ufeffA=x", "x"),
        ("A=${N:-d}", "d"), ("a.b-c=1\nA=$S", "s"), ("A=x\r\nB=y\r\n", "x"),
        *[
            (text, value)
            for odd in "\u2028\u2029\x85\x0b\x0c\x1c\x1e\xa0\r"  # only a line feed ends a line
            for text, value in (
                (f"A=x{odd}y\nB=z", f"x{odd}y"), (f'A="x{odd}y"', f"x{odd}y"), (f"A='x{odd}'", f"x{odd}"),
            )
        ],
        ("A=x\xa0\t ", "x"), ("A=#x9k", "#x9k"), (r"A='it\'s'", "it's"),
        ("A=\u3000x", "\u3000x"), ("A=x\xa0#y", "x\xa0#y"),
    ],
)  # fmt: skip
def test_env_file_parser_handles_quotes_escapes_and_comments(line: str, value: str) -> None:
    found = Errors()
    assert read_dotenv("a.env", line.encode(), {"S": "s"}, found)["A"] == value
    assert not found.found


def test_raw_env_file_keeps_everything_after_the_equals_sign() -> None:
    found = Errors()
    data = b"A= 'x' # y \r\nB=$S"
    assert read_dotenv("a.env", data, {}, found, is_raw=True) == {"A": " 'x' # y ", "B": "$S"}
    assert not found.found


def test_env_file_with_very_long_quoted_value_is_parsed() -> None:
    body = "x\n" * ((FILE_BYTES_MAX - 10) // 2)
    found = Errors()
    assert read_dotenv("a.env", f"A='{body}'".encode(), {}, found) == {"A": body}
    assert not found.found


def test_settings_are_merged_along_a_chain_of_services_that_extend_each_other() -> None:
    spec = composed(
        {
            "services": {
                "base": {
                    "image": "base", "command": ["a"], "environment": ["A=1", "B=2"], "ports": ["80"],
                    "mem_limit": "64m", "volumes": ["v:/d", "v:/e"], "cap_add": ["NET_ADMIN"],
                    "healthcheck": {"test": ["CMD", "t"], "retries": 9}, "depends_on": ["db"],
                    "deploy": {"resources": {"limits": {"cpus": 1}}}, "labels": {"x": "1"},
                },
                "mid": {"extends": "base", "environment": {"B": "3"}, "command": ["b"]},
                "web": {
                    "extends": {"service": "mid"}, "environment": ["C=4"], "ports": ["80", "81"],
                    "volumes": ["w:/e:ro"], "cap_add": ["SYS_TIME"], "healthcheck": {"test": "u"},
                    "depends_on": {"other": {"condition": "service_healthy"}},
                    "deploy": {"replicas": 2}, "labels": ["y=2"],                 },
                "db": {"image": "db"}, "other": {"image": "other"},
            },
            "volumes": {"v": None, "w": None},
        }
    ).spec  # fmt: skip
    group = spec.groups["web"]
    assert group.env == {"A": "1", "B": "3", "C": "4"}
    assert group.command == ("b",)
    assert sorted(group.ports) == ["80", "81"]
    assert [(m.source, m.target, m.read_only) for m in group.mounts] == [
        ("shop_v", "/d", False), ("shop_w", "/e", True),
    ]  # fmt: skip
    assert group.docker.cap_add == ("NET_ADMIN", "SYS_TIME")
    assert group.checks[0].command == ("/bin/sh", "-c", "u")
    assert group.checks[0].unhealthy_after == 9
    assert group.depends_on == ("db", "other")
    assert (group.cpu_max_milli, group.count) == (1000, 2)
    assert group.docker.labels == {"x": "1", "y": "2"}


def test_extends_key_that_is_cyclic_or_unresolvable_is_reported() -> None:
    found = errors(
        {
            "services": {
                "a": {"image": "x", "extends": "b"},
                "b": {"image": "x", "extends": {"service": "a"}},
                "c": {"image": "x", "extends": "c"},
                "d": {"image": "x", "extends": "bb"},
                "e": {"image": "x", "extends": {"service": "b", "file": "other.yaml"}},
                "f": {"image": "x", "extends": {}},
                "g": {"image": "x", "extends": {"service": "d", "fill": 1}},
                "bbb": {"image": "x"},
            }
        },
        around(files={"other.yaml": None}),
    )
    assert "circular reference: c → c" in found["services.c.extends"]
    assert "circular reference: a → b → a" in " ".join(found.values())
    assert found["services.d.extends"] == 'there is no service "bb" (did you mean `bbb`?)'
    assert 'there is no file "other.yaml"' in found["services.e.extends.file"]
    assert "must specify a service" in found["services.f.extends"]
    assert found["services.g.extends.fill"] == "unknown key (accepted: service, file)"


def test_file_with_many_services_extending_a_large_service_is_rejected_early() -> None:
    strings = [f"w{n}" for n in range(512)]
    long = {f"x-{n}": strings for n in range(16)}
    services: dict[str, Any] = {
        "base": {"image": "x", **long},
        "mid": {"extends": "base"},
        # Overridden values count towards the limit too, because they are merged before being
        # discarded.
        **{f"s{n}": {"image": "x", "extends": "mid", **dict.fromkeys(long)} for n in range(60)},
    }
    found = errors({"services": services})
    assert list(found.values()) == ["the file is too large after resolving extends ()"]


class CountingString(str):
    """A string that counts equality comparisons across all instances."""

    compared = 0
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        CountingString.compared += 1
        return str.__eq__(self, other)


@pytest.mark.parametrize("key", ["cap_add", "volumes"])
def test_merging_lists_takes_a_linear_number_of_comparisons(key: str) -> None:
    def items(prefix: str) -> list[object]:
        strings = [CountingString(f"{prefix}{n}") for n in range(500)]
        return [{"target": item} for item in strings] if key == "volumes" else list(strings)

    services: dict[str, object] = {
        "a": {key: items("a")},
        "b": {"extends": "a", key: [*items("b"), *items("a")]},
    }
    CountingString.compared = 0
    merged: Any = extended(services)["b"]
    assert CountingString.compared < 5_000
    assert len(merged[key]) == 1_000


def test_extending_a_service_removes_duplicate_mappings_from_merged_lists() -> None:
    services: dict[str, object] = {
        "a": {"ports": [{"target": 80, "x": ["1"]}]},
        "b": {"extends": "a", "ports": [{"x": ["1"], "target": 80}, {"target": 81}]},
    }
    merged: Any = extended(services)["b"]
    assert [port["target"] for port in merged["ports"]] == [80, 81]


def test_overly_long_chain_of_extended_services_is_rejected() -> None:
    services = {f"s{n}": {"image": "x", "extends": f"s{n + 1}"} for n in range(40)}
    services["s40"] = {"image": "x"}
    assert any(
        "chain of extended services is longer than" in text
        for text in errors({"services": services}).values()
    )
