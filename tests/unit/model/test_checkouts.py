"""Tests for the rules that tell what a checkout lacks from what its user has changed."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.data.deploys.checkout_changes import (
    emptied_variables,
    exact_roots,
    is_below,
    next_manifest,
)
from cube.data.deploys.surveys import roots_of
from cube.data.specs.project_files import (
    KEPT,
    MANIFEST,
    TRACKED,
    Record,
    digest_of,
    encode_manifest,
    parse_manifest,
)
from cube.drivers.docker.storage.edits import EditFinder
from cube.model.checkouts import BYTES_MAX, Checkout, within_limit
from cube.model.storage.bundles import Listing, encode_listing, parse_listing
from tests.unit.compose.composing import around, composed

ALL_TRACKED = Checkout(untracked={"v": ()})
PATHS = st.sets(st.lists(st.sampled_from("abc"), min_size=3, max_size=3).map("/".join))


@given(PATHS, PATHS)
def test_exact_roots_contain_only_the_names_and_widened_roots_lose_none(
    names: set[str], others: set[str]
) -> None:
    roots = exact_roots(names - others, others)
    assert {name for name in names | others if is_below(name, roots)} == names - others
    assert all(is_below(name, roots_of(roots, 2)) for name in names - others)


@pytest.mark.parametrize(
    ("status", "checkout", "is_deleted"),
    [
        (TRACKED, ALL_TRACKED, True),
        (TRACKED, Checkout(), True),
        (TRACKED, Checkout(kept={"v": ("dir",)}), False),  # after `git rm --cached`
        ("", ALL_TRACKED, False),
        ("", Checkout(), False),
        ("", Checkout(deleted={"v": ("dir",)}), True),
        ("", Checkout(deleted={"other": ("",)}), False),
        (KEPT, Checkout(deleted={"v": ("",)}), False),
    ],
)
def test_dropped_file_is_deleted_only_if_git_tracked_it_or_the_user_agreed(
    status: str, checkout: Checkout, is_deleted: bool
) -> None:
    records, obsolete = next_manifest({"dir/file": Record("1", status=status)}, {}, checkout, "v")
    assert obsolete == ({"dir/file"} if is_deleted else set())
    assert records == ({} if is_deleted else {"dir/file": Record("1", status=KEPT)})


@pytest.mark.parametrize(
    ("mark", "checkout", "status"),
    [
        ("2", ALL_TRACKED, TRACKED),
        ("1", Checkout(untracked={"v": ("file",)}), ""),
        ("1", Checkout(), TRACKED),
        ("2", Checkout(), ""),
    ],
)
def test_copied_file_is_recorded_as_tracked_only_if_git_has_it(
    mark: str, checkout: Checkout, status: str
) -> None:
    base = {"file": Record("1", status=TRACKED)}
    records, _ = next_manifest(base, {"file": Record(mark)}, checkout, "v")
    assert parse_manifest(encode_manifest(records)) == {"file": Record(mark, status=status)}


@pytest.mark.parametrize(("status", "is_unchanged"), [(TRACKED, True), (KEPT, False)])
def test_volume_with_a_kept_file_cannot_be_replaced_by_a_new_copy(
    tmp_path: Path, status: str, is_unchanged: bool
) -> None:
    (tmp_path / "key").write_bytes(b"1")
    records = {"key": Record(digest_of(b"1"), status=status)}
    (tmp_path / MANIFEST).write_bytes(encode_manifest(records))
    assert EditFinder().is_unchanged(str(tmp_path)) == is_unchanged


@pytest.mark.parametrize("owners", [((1, 1), (1, 1)), ((-1, 0),), ((0, 1 << 32),)])
def test_listing_with_invalid_owners_is_rejected(owners: tuple[tuple[int, int], ...]) -> None:
    with pytest.raises(ValueError, match="owners"):
        parse_listing(encode_listing(Listing((), owners=owners)), ())


def test_record_that_is_too_large_loses_its_files_first() -> None:
    large = Checkout(("A",), deleted={"v": ("x" * BYTES_MAX,)})
    assert within_limit(large) == Checkout(("A",))
    assert within_limit(Checkout(("A" * BYTES_MAX,))) is None


def losses(
    keys: dict[str, Any],
    before: dict[str, str],
    after: dict[str, str],
    *,
    is_recorded: bool = True,
) -> str:
    """Return the warnings for a service whose variables change. Names with a dot are files."""
    results = []
    for given_values in (before, after):
        variables = {name: text for name, text in given_values.items() if "." not in name}
        files = {name: given_values.get(name) for name in (".env", "app.env")}
        file = {"services": {"web": {"image": "nginx", **keys}}}
        results.append(composed(file, around(variables, files)))
    old, new = results
    return "\n".join(
        emptied_variables(old.spec, old.checkout if is_recorded else None, new.spec, new.checkout)
    )


SECRET = "s3cr3t-value"
OPTIONAL_FILE = {"env_file": [{"path": "app.env", "required": False}]}
IN_VALUES: list[dict[str, Any]] = [
    {"environment": {"PASSWORD": "${PW}"}},
    {"environment": ["URL=postgres://app:$PW@db"]},
    {"environment": {"PASSWORD": "${PW:-}"}},
    {"environment": {"PASSWORD": "${OTHER:-${PW}}"}},
    {"environment": {"HAS_LOGIN": "${PW:+yes}"}},
    {"environment": ["PW"]},
    {"command": "serve --password=${PW}"},
]
ELSEWHERE: list[dict[str, Any]] = [
    {"hostname": "a${PW}"},
    {"volumes": ["/srv/${PW}:/data"]},
    {"post_start": [{"command": "true", "environment": ["PW"]}]},
    {"build": {"context": ".", "args": ["PW"]}},
]


@pytest.mark.parametrize("keys", [*IN_VALUES, *ELSEWHERE])
@pytest.mark.parametrize("before", [{"PW": SECRET}, {".env": f"PW={SECRET}"}])
def test_variable_that_is_no_longer_set_is_reported_without_its_value(
    keys: dict[str, Any], before: dict[str, str]
) -> None:
    assert losses(keys, before, {}).startswith("PW is not set")
    assert SECRET not in losses(keys, before, {})
    assert SECRET.encode() not in msgspec.json.encode(
        composed({"services": {"web": {"image": "x", **keys}}}, around({"PW": SECRET})).checkout
    )


@pytest.mark.parametrize("keys", IN_VALUES)
def test_emptied_value_is_reported_for_a_version_without_a_record(keys: dict[str, Any]) -> None:
    found = losses(keys, {"PW": SECRET}, {}, is_recorded=False)
    assert "not set" in found and SECRET not in found


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize(
    ("after", "start"), [({}, "app.env is missing"), ({"app.env": "A=$PW"}, "PW is not set")]
)
def test_env_file_that_loses_its_values_is_reported(
    after: dict[str, str], start: str, is_recorded: bool
) -> None:
    before = {"app.env": "A=$PW", "PW": SECRET}
    assert losses(OPTIONAL_FILE, before, after, is_recorded=is_recorded).startswith(start)


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize(
    ("keys", "before", "after"),
    [
        ({"environment": {"A": "$A", "B": "$B"}}, {"B": "10"}, {"B": "1"}),
        ({"environment": {"A": "$A"}}, {"A": "1"}, {"A": ""}),
        ({"environment": {"A": "$A"}}, {"A": ""}, {}),
        ({"environment": {"A": "$A"}}, {".env": "A=1"}, {"A": "2"}),
        ({"environment": {"A": "${A:-default}"}}, {"A": "1"}, {}),
        ({"environment": {"A": "1"}}, {".env": "UNUSED=1"}, {}),
        (OPTIONAL_FILE, {}, {}),
        (OPTIONAL_FILE, {"app.env": "A=1\nB=2"}, {"app.env": "A=1"}),
    ],
)
def test_ordinary_changes_to_variables_are_not_reported(
    keys: dict[str, Any], before: dict[str, str], after: dict[str, str], is_recorded: bool
) -> None:
    assert losses(keys, before, after, is_recorded=is_recorded) == ""
