"""Secrets and configs that a compose file brings along: stored before its job is submitted, or told."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.storage.stored_values import BY_HAND
from cube.model.units import listed, plural
from cube.model.views.stored import StoredView

if TYPE_CHECKING:
    from cube.compose.preparation import ValueToStore

NAMED_MAX = 5  # in one line


class PendingValue(NamedTuple):
    """A value that comes with a job, and what the cluster has under its name.

    `is_changed` is None if that cannot be found out: viewers may not compare secrets.
    """

    value: ValueToStore
    stored: StoredView | None
    is_changed: bool | None


def compare(client: Client, to_store: Sequence[ValueToStore]) -> list[PendingValue]:
    """Compare the values with those in the cluster. Nothing is stored."""
    kinds = {one.ref.kind for one in to_store}
    known = {(kind, view.name): view for kind in kinds for view in client.stored(kind)}
    found = []
    for one in to_store:
        stored = known.get((one.ref.kind, one.ref.name))
        found.append(PendingValue(one, stored, True if stored is None else _differs(client, one)))
    return found


def _differs(client: Client, one: ValueToStore) -> bool | None:
    if one.ref.kind == "config":
        return client.config_value(one.ref.name) != one.data
    try:
        return not client.compare_secret(one.ref.name, one.data).same
    except ApiProblem as problem:
        if problem.status not in (403, 404, 405):  # a viewer, or an older agent
            raise
        return None


def overwritten(job: str, values: Sequence[PendingValue]) -> list[str]:
    """Return a sentence for each value that would replace one that did not come from the job's files."""
    found = []
    for value, stored, is_changed in values:
        if stored is None or not is_changed:
            continue
        others = [name for name in stored.used_by if name != job]
        if stored.origin == BY_HAND:
            why = "was set manually"
        elif others:
            why = f"is also used by {listed(others, NAMED_MAX)}"
        elif not stored.origin and value.ref.kind == "secret":
            why = "may have been set manually"
        else:
            continue
        found.append(f"{value.ref} v{stored.version} {why}, and would be replaced by {value.said}")
    return found


def store(
    client: Client, job: str, to_store: Sequence[ValueToStore], seen: Sequence[PendingValue] = ()
) -> None:
    """Store the values. The job itself gets the new ones when it is submitted.

    Raises ApiProblem "conflict" if one of them has changed since it was `seen`.
    """
    versions = {one.value.ref: 0 if one.stored is None else one.stored.version for one in seen}
    stored, rolled = [], dict[str, None]()
    for one in to_store:
        changed = client.store(one.ref.kind, one.ref.name, one.data, versions.get(one.ref), job)
        if changed.changed:
            stored.append(f"{one.ref} v{changed.version}")
        rolled |= dict.fromkeys(changed.jobs)
    if stored:
        note(f"stored {listed(stored, NAMED_MAX)}")
    if rolled:
        note(f"rolling them out to {listed(list(rolled), NAMED_MAX)} too")


def plan_to_store(values: Sequence[PendingValue]) -> tuple[str, ...]:
    """Print which values `cube run` would store, and return their keys."""
    fresh = [one.value.ref for one in values if one.is_changed]
    unsure = [str(one.value.ref) for one in values if one.is_changed is None]
    if fresh:
        note(f"cube run would store {listed([str(ref) for ref in fresh], NAMED_MAX)}")
    if unsure:
        note(f"cube run would roll out {listed(unsure, NAMED_MAX)} too, if the value has changed")
    return tuple(ref.key for ref in fresh)


def tell(to_store: Sequence[ValueToStore], words: str) -> None:
    """What a job file cannot bring along. `words`: the compose file's, of a command line."""
    if not to_store:
        return
    note(
        f"cube run {words} stores {plural(len(to_store), 'value')} first; to use the job file, store them:"
    )
    for one in to_store:
        source = shlex.quote(one.said) if one.is_file else f"-  # {one.said}"
        note(f"  cube {one.ref.kind} set {one.ref.name} {source}")
