"""Tests for the variables that env files and label files can refer to.

The expected values come from `docker compose config`, version 5.5.
"""

import pytest

from tests.unit.compose.composing import around, composed, errors, service


@pytest.mark.parametrize(
    ("second", "value"),
    [
        ("X=$FILE", "first"),
        ("FILE=second\nX=$FILE", "second"),
        ("X=$INLINE", "inline"),
        ("INLINE=second\nX=$INLINE", "inline"),
        ("X=$SHELL", "shell"),
        ("SHELL=second\nX=$SHELL", "shell"),
    ],
)
def test_env_file_prefers_the_shell_then_environment_then_earlier_lines(
    second: str, value: str
) -> None:
    files = {"1.env": "FILE=first\nINLINE=first\nSHELL=first", "2.env": second}
    tree = {"env_file": list(files), "environment": {"INLINE": "inline", "SHELL": "inline"}}
    assert service(tree, around({"SHELL": "shell"}, files)).env["X"] == value


def test_dotenv_prefers_the_shell_to_its_earlier_lines() -> None:
    where = around({"TAG": "shell"}, {".env": "TAG=file\nIMAGE=app:$TAG"})
    assert service({"image": "$IMAGE"}, where).image == "app:shell"


def test_unset_name_in_environment_removes_the_value_of_an_env_file() -> None:
    tree = {"env_file": "a.env", "environment": ["A"]}
    assert service(tree, around({}, {"a.env": "A=1\nB=2"})).env == {"B": "2"}


def test_label_file_sees_earlier_label_files_but_not_the_shell() -> None:
    files = {"1": "a=first", "2": "b=$a\na\nc=$SHELL\nbare"}
    group = service({"label_file": list(files)}, around({"a": "shell", "SHELL": "shell"}, files))
    assert group.docker.labels == {"a": "first", "b": "first", "c": ""}


@pytest.mark.parametrize("key", ["env_file", "label_file"])
def test_unset_variable_in_a_file_is_reported(key: str) -> None:
    file = {"services": {"web": {"image": "a", key: "a.env"}}}
    found = composed(file, around({}, {"a.env": "A=1\nURL=db://$ACCOUNT@db"}))
    assert "a.env:2: ACCOUNT is not set, and defaults to an empty string" in "\n".join(found.notes)


def test_unset_variable_inside_the_projects_dotenv_file_gets_a_warning() -> None:
    """Docker Compose also warns, because an unquoted `$` silently shortens a password."""
    file = "services: {a: {image: i, environment: [PASSWORD]}}"
    found = composed(file, around(files={".env": "PASSWORD=pa$word\n"}))
    assert found.spec.groups["a"].env == {"PASSWORD": "pa"}
    assert ".env:1: (hidden) is not set, and defaults to an empty string" in "\n".join(
        found.warnings
    )


@pytest.mark.parametrize(
    "line",
    [
        "PASSWORD hunter2",
        "hunter2!",
        "A=${hunter2",
        "A=hunter2${}",
        'A="${hunter2!}"',
        "A='hunter2",
    ],
)
@pytest.mark.parametrize("name", ["app.env", ".env"])
def test_error_in_a_file_of_variables_names_the_line_without_quoting_it(
    line: str, name: str
) -> None:
    file = {"services": {"web": {"image": "a", "env_file": name}}}
    found = errors(file, around({}, {name: f"B=1\n{line}\n"}))
    assert list(found) == [f"{name}:2"]
    assert "hunter2" not in str(found)


@pytest.mark.parametrize("password", ["pa$hunter2", "pa$HUNTER2", "$hunter2"])
def test_warning_about_a_dollar_in_a_password_does_not_quote_the_rest(password: str) -> None:
    file = {"services": {"web": {"image": "a", "env_file": "app.env"}}}
    found = composed(file, around({}, {"app.env": f"PASSWORD={password}\n"}))
    [warning] = found.warnings
    assert "app.env:1" in warning
    assert "hunter2" not in repr(found).lower()
