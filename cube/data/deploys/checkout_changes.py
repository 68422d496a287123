"""Decide which files and values a deploy from another checkout would lose."""

from collections.abc import Collection, Container, Iterator, Mapping

from cube.data.deploys.surveys import parents_of
from cube.data.specs.project_files import DIRECTORY_MARK, KEPT, TRACKED, Record
from cube.model.checkouts import ENV_FILE, NAMES_SHOWN_MAX, Checkout
from cube.model.job import JobSpec
from cube.model.units import listed


def is_below(name: str, roots: Container[str]) -> bool:
    """Return True if a relative path is one of the roots, or lies below one."""
    return any(path in roots for path in ("", *parents_of(name), name))


def exact_roots(names: Collection[str], others: Collection[str]) -> list[str]:
    """Return the fewest paths that contain the names, but none of the `others`."""
    shared = {path for name in others for path in ("", *parents_of(name), name)}
    roots = set()
    for name in names:
        own = [path for path in ("", *parents_of(name), name) if path not in shared]
        roots.update(own[:1])
    return sorted(roots)


def next_manifest(
    base: Mapping[str, Record], wanted: Mapping[str, Record], checkout: Checkout, volume: str
) -> tuple[dict[str, Record], set[str]]:
    """Return a volume's records after a copy, and the entries to delete unless a task changed them.

    A kept entry keeps its record, so that it causes no conflict when its checkout deploys again.
    """
    untracked = set(checkout.untracked.get(volume, ()))
    deleted = set(checkout.deleted.get(volume, ()))
    kept = set(checkout.kept.get(volume, ()))
    records: dict[str, Record] = {}
    for name, record in wanted.items():
        if volume in checkout.untracked:
            is_tracked = not is_below(name, untracked)
        else:  # without a repository, only the very same content is known to be in Git
            is_tracked = record.is_like(base.get(name)) and base[name].status == TRACKED
        records[name] = record._replace(status=TRACKED if is_tracked else "")
    obsolete: set[str] = set()
    for name, old in base.items():
        new = wanted.get(name)
        if new and (new.mark == DIRECTORY_MARK) == (old.mark == DIRECTORY_MARK):
            continue
        is_tracked = old.status == TRACKED and not is_below(name, kept)
        if is_tracked or (old.status != KEPT and is_below(name, deleted)):
            obsolete.add(name)
        elif new is None:
            records[name] = old._replace(status=KEPT)
    return records, obsolete


def emptied_variables(
    old: JobSpec, before: Checkout | None, new: JobSpec, after: Checkout
) -> Iterator[str]:
    """Yield sentences about the values that `new` loses because variables are not set."""
    before = before or Checkout()
    unset = set(after.unset) - set(before.unset)
    if had_values := sorted(unset.intersection(before.variables)):
        yield f"{_not_set(had_values)}, so the project would lose values that it has now"
    # The old version may predate these records, or its file may have had the value itself.
    elif unset and (places := list(_emptied_places(old, new, unset))):
        yield f"{_not_set(sorted(unset))}, and the project would lose {listed(places, NAMES_SHOWN_MAX)}"


def _emptied_places(old: JobSpec, new: JobSpec, unset: Collection[str]) -> Iterator[str]:
    lacks_file = any(name.startswith(ENV_FILE) for name in unset)
    for name in sorted(old.groups.keys() & new.groups.keys()):
        env = new.groups[name].env
        for key, value in old.groups[name].env.items():
            is_omitted = key not in env and (lacks_file or key in unset)
            if value and (is_omitted or env.get(key) == ""):
                yield f"the value of {key} in {name}"
    if set(new.confidential) < set(old.confidential):
        yield "a value inside a command or another variable"


def _not_set(names: Collection[str]) -> str:
    files = [name.removeprefix(ENV_FILE) for name in names if name.startswith(ENV_FILE)]
    variables = [name for name in names if not name.startswith(ENV_FILE)]
    return " and ".join(
        f"{listed(subjects, NAMES_SHOWN_MAX)} {'is' if len(subjects) == 1 else 'are'} {state}"
        for subjects, state in ((variables, "not set"), (files, "missing"))
        if subjects
    )
