"""Tests for parsing hostile or unusual YAML.

The parser must return plain data or raise BadConfig, using bounded time and memory.
"""

import sys

import pytest

from cube.compose import yamltext
from cube.compose.yamltext import DEPTH_MAX, NODES_MAX, yaml_documents
from cube.model.errors import BadConfig
from cube.model.parsing.tree_text import TEXT_BYTES_MAX
from tests.unit.compose.composing import around, composed, errors


def problems(text: str | bytes) -> list[tuple[str, str]]:
    data = text.encode() if isinstance(text, str) else text
    with pytest.raises(BadConfig) as caught:
        yaml_documents(data)
    return [(error.path, error.problem) for error in caught.value.errors]


def tree(text: str) -> object:
    [document] = yaml_documents(text.encode())
    return document


@pytest.fixture(params=["libyaml", "python"], autouse=True)
def parser(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run each test with both PyYAML parsers, because PyYAML may be installed without libyaml."""
    import yaml

    if request.param == "python":
        monkeypatch.delattr(yaml, "CSafeLoader", raising=False)
    elif not yaml.__with_libyaml__:
        pytest.skip("this PyYAML has no libyaml")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("a: yes", "yes"), ("a: on", "on"), ("a: NO", "NO"), ("a: true", True), ("a: False", False),
        ("a: 22:22", "22:22"), ("a: 8080:80", "8080:80"), ("a: 1_000", 1000), ("a: ~", None),
        ("a:", None), ("a: null", None), ("a: 'null'", "null"), ('a: "1"', "1"), ("a: 12", 12),
        ("a: -3", -3), ("a: 0o17", 15), ("a: 0777", 511), ("a: 08", 8.0), ("a: 0x1f", 31),
        ("a: 1.10", 1.1), ("a: 1e3", 1000.0), ("a: .5", 0.5), ("a: 2024-01-01", "2024-01-01"),
        ("a: !!str 12", "12"), ("a: !!int '12'", 12), ("a: ! 12", "12"), ("a: =", "="),
        ("a: <<", "<<"), ("a: |\n  x\n  y\n", "x\ny\n"), ("a: >-\n  x\n  y\n", "x y"),
        ("a: 1.2.3", "1.2.3"), ("a: 0b11", 3), ("a: .inf", float("inf")), ("a: -.INF", float("-inf")),
    ],
)  # fmt: skip
def test_yaml_scalars_get_the_same_types_as_in_docker_compose(text: str, value: object) -> None:
    found = tree(text)
    assert found == {"a": value}
    assert isinstance(found, dict)
    assert type(found["a"]) is type(value)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1__0", 10),
        ("1_", 1),
        ("-_1", -1),
        ("0x_1F", 31),
        ("0_7", 7),
        ("1_0.5", 10.5),
        (".5_0", 0.5),
        ("2024_01_01", 20240101),
        ("_1", "_1"),
        ("._5", "._5"),
        ("1_a", "1_a"),
    ],
)
def test_underscores_in_numbers_are_ignored_as_in_docker_compose(text: str, value: object) -> None:
    assert tree(f"a: {text}") == {"a": value}


def test_documents_of_one_file_are_merged_as_in_docker_compose() -> None:
    text = """
x-base: &base {image: x, user: first, hostname: h}
services: {a: {<<: *base, environment: [A=1]}}
---
services:
  a: {user: second, hostname: !reset null, environment: [B=2]}
  b: *base
"""
    groups = composed(text).spec.groups
    assert (groups["a"].user, groups["b"].user) == ("second", "first")
    assert groups["a"].env == {"A": "1", "B": "2"}
    assert not groups["a"].docker.hostname


def test_empty_document_is_rejected_as_in_docker_compose() -> None:
    assert "is not a compose file" in str(errors("services: {a: {image: x}}\n---\n"))


def test_yaml_nan_is_parsed_as_float() -> None:
    found = tree("a: .nan")
    assert isinstance(found, dict)
    assert found["a"] != found["a"]


def test_yaml_keys_are_always_strings() -> None:
    assert tree("1: a\ntrue: b\n'x y': c\n") == {"1": "a", "true": "b", "x y": "c"}


def test_yaml_aliases_and_merge_keys_are_resolved() -> None:
    text = """
base: &base {a: 1, b: 2}
more: &more {b: 3, c: 4}
one: {<<: *base, a: 5}
two: {<<: [*base, *more], d: 6}
three: *base
four: {"<<": text}
"""
    found = tree(text)
    assert isinstance(found, dict)
    assert found["one"] == {"a": 5, "b": 2}
    assert found["two"] == {"a": 1, "b": 2, "c": 4, "d": 6}, "what is merged first wins"
    assert found["three"] == {"a": 1, "b": 2}
    assert found["four"] == {"<<": "text"}, "a key in quotes merges nothing"


def test_yaml_anchor_can_be_redefined() -> None:
    assert tree("a: &x 1\nb: *x\nc: &x 2\nd: *x\n") == {"a": 1, "b": 1, "c": 2, "d": 2}


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("a: !rest null", 'has an unsupported tag "!rest" (at line 1, column 4)'),
        ("!reset {a: b}", 'has an unsupported tag "!reset" (at line 1, column 1)'),
        ("!override a", 'has an unsupported tag "!override" (at line 1, column 1)'),
        ("!reset a: b", "has !reset on a key; put the tag before the value (at line 1, column 1)"),
        ("a: !!python/object/apply:os.system ['true']", "has an unsupported tag"),
        ("a: !!binary aGk=", "has an unsupported tag"),
        ("a: !!timestamp 2024-01-01", "has an unsupported tag"),
        ("a: !!set {x}", "has an unsupported tag"),
        ("a: *b", 'refers to an undefined anchor "*b" (at line 1, column 4)'),
        ("a: &a [*a]", "undefined anchor"),
        ("a: &a {b: *a}", "undefined anchor"),
        ("? [a]\n: b", "has a list or a map as a key"),
        ("? {a: b}\n: c", "has a list or a map as a key"),
        ("a: &x [k]\n*x : b", "uses an alias as a key"),
        ("~: a", "has an empty key"),
        ("---\na: b\n" * 17, "has more than 16 documents"),
        ("a: [b", "is not valid YAML"),
        ("a: b: c", "is not valid YAML"),
        ("\tb", "is not valid YAML"),
        ("a: \x01", "is not valid YAML"),
        ("%YAML 3.0\n---\na: b", "is not valid YAML"),
        (b"a: \xff", "is not UTF-8"),
        (b"a" * (TEXT_BYTES_MAX + 1), "bytes long"),
    ],
)  # fmt: skip
def test_invalid_or_unsupported_yaml_is_rejected_with_short_message(
    text: str | bytes, problem: str
) -> None:
    found = problems(text)
    assert [path for path, _ in found] == ["(file)"]
    assert problem in found[0][1]
    assert len(found[0][1]) < 400


def test_all_duplicate_keys_are_reported_with_their_paths() -> None:
    text = "a:\n  b: 1\n  b: 2\nc: [{d: 1, d: 2}]\na: 3\ne:\n  <<: {x: 1}\n  <<: {y: 2}\n"
    assert problems(text) == [
        ("a.b", "is specified more than once (at line 3, column 3)"),
        ("c[0].d", "is specified more than once (at line 4, column 12)"),
        ("a", "is specified more than once (at line 5, column 1)"),
        ('e."<<"', "is specified more than once (at line 8, column 3)"),
    ]


def test_merge_key_rejects_values_that_are_not_mappings() -> None:
    assert problems("a: {<<: text}")[0][1].startswith("only maps can be merged")
    assert problems("a: {<<: [1, {b: c}]}")[0][1].startswith("only maps can be merged")


LAUGHS = "a: &a [x,x,x,x,x,x,x,x,x]\n" + "".join(
    f"{chr(98 + n)}: &{chr(98 + n)} [{','.join([f'*{chr(97 + n)}'] * 9)}]\n" for n in range(9)
)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (LAUGHS, "too large after expanding its aliases"),
        ("a: &a " + "x" * 200_000 + "\nb: [" + "*a," * 21 + "]", "too large after"),
        ("a: &a {x: y}\nb: {<<: [" + "*a," * NODES_MAX + "]}", "too large after"),
        ("a: [" + "1," * NODES_MAX + "]", "too large after"),
        ("[" * 100_000, "nest"),
        ("- " * 100_000, "levels deep"),
        ("{a: " * 100_000, "levels deep"),
        ("a: " + "[" * DEPTH_MAX + "]" * DEPTH_MAX, f"more than {DEPTH_MAX} levels deep"),
    ],
    ids=["laughs", "long-alias", "merges", "numbers", "brackets", "dashes", "braces", "just-too-deep"],
)  # fmt: skip
def test_oversized_or_deeply_nested_yaml_is_rejected(text: str, problem: str) -> None:
    assert problem in problems(text)[0][1]


def test_yaml_just_within_size_and_depth_limits_is_accepted() -> None:
    deep = "a: " + "[" * (DEPTH_MAX - 1) + "]" * (DEPTH_MAX - 1)
    assert isinstance(tree(deep), dict)
    wide = tree("a: [" + "1," * (NODES_MAX - 4) + "]")
    assert isinstance(wide, dict)


def test_yaml_numbers_reach_the_task_command_without_losing_precision() -> None:
    values = "18446744073709551616, -9223372036854775809, 1e3, 0x10, 22:22, " + "7" * 60
    text = f"services: {{a: {{image: i, command: [{values}]}}}}"
    found = composed(text).spec.groups["a"].command
    assert ", ".join(found) == values.replace("1e3", "1000").replace("0x10", "16")
    messages = errors("services: {a: {image: i, environment: {A: .inf, B: .nan}}}")
    assert {error.partition(",")[2] for error in messages.values()} == {
        " not inf ()",
        " not nan ()",
    }


@pytest.mark.parametrize("odd", "\x85\u2028\u2029\xa0\u3000")
def test_only_line_feeds_and_carriage_returns_end_lines(odd: str) -> None:
    """The parser implements YAML 1.1, which also treats some other characters as line breaks."""
    text = f'a: x{odd}y\nb: "x{odd}y"\nc: |\n  x{odd}y\nd: 1 # x{odd}e: 2\n{odd}f: \ue000\n'
    value = f"x{odd}y"
    assert tree(text) == {"a": value, "b": value, "c": value + "\n", "d": 1, f"{odd}f": "\ue000"}


@pytest.mark.parametrize(
    "digits", ["9" * 10_000, "-" + "9" * 10_000, "0x" + "f" * 10_000, "0" + "7" * 9_999]
)
def test_huge_integers_are_kept_as_strings(digits: str) -> None:
    assert tree(f"a: {digits}") == {"a": digits}


def test_yaml_wrapper_module_is_imported() -> None:
    assert yamltext.__name__ in sys.modules


@pytest.mark.parametrize(
    ("line", "use"), [("  V{0}: ${{V{0}:-{0}}}", "{<<: *all}"), ("  - V{0}={0}", "*all")]
)
def test_dozen_services_share_hundreds_of_variables_through_an_anchor(line: str, use: str) -> None:
    variables = "\n".join(line.format(n) for n in range(1000))
    services = "".join(f"  s{n}: {{image: x, environment: {use}}}\n" for n in range(12))
    spec = composed(f"x-all: &all\n{variables}\nservices:\n{services}", around()).spec
    assert spec.groups["s11"].env == {f"V{n}": str(n) for n in range(1000)}
