"""Tests for diffing two job specs. Each change is identified by its path in the job file."""

from cube.jobfile.diff import SpecChange, spec_changes
from tests.support.builders import job_spec


def paths(*changes: SpecChange) -> dict[str, tuple[object, object]]:
    return {change.path: (change.old, change.new) for change in changes}


def test_identical_job_specs_have_no_changes() -> None:
    assert spec_changes(job_spec(), job_spec()) == ()


def test_diff_of_new_job_lists_essential_and_non_default_fields() -> None:
    found = paths(
        *spec_changes(None, job_spec("shop", web={"env": {"A": "1"}, "resources": {"pids": 7}}))
    )
    assert found == {
        "name": (None, "shop"),
        "type": (None, "service"),
        "groups.web.count": (None, 1),
        "groups.web.driver": (None, "process"),
        "groups.web.command": (None, ["true"]),
        "groups.web.env.A": (None, "1"),
        "groups.web.resources.pids": (None, 7),
        "groups.web.ports.http.host": (None, 0),
        "groups.web.ports.http.protocol": (None, "tcp"),
        "groups.web.shutdown_delay": (None, 2.0),
    }


def test_added_and_removed_table_entries_are_diffed_field_by_field() -> None:
    before = job_spec("shop", web={"env": {"A": "1", "B": "2"}})
    after = job_spec("shop", web={"env": {"A": "3"}, "ports": {"http": {}, "admin": {"host": 81}}})
    assert paths(*spec_changes(before, after)) == {
        "groups.web.env.A": ("1", "3"),
        "groups.web.env.B": ("2", None),
        "groups.web.ports.admin.host": (None, 81),
        "groups.web.ports.admin.protocol": (None, "tcp"),
    }


def test_adding_and_removing_a_group_give_inverse_diffs() -> None:
    before, after = job_spec("shop", a={}, b={"count": 2}), job_spec("shop", a={})
    removal = paths(*spec_changes(before, after))
    assert removal["groups.b.count"] == (2, None)
    assert paths(*spec_changes(after, before)) == {
        path: (new, old) for path, (old, new) in removal.items()
    }
    assert not any(path.startswith("groups.a") for path in removal)
