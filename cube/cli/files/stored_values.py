"""Compare, store and report the secrets and configs that come with a compose file."""

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.storage.stored_values import MANUAL
from cube.model.units import listed, plural
from cube.model.views.stored import StoredView

if TYPE_CHECKING:
    from cube.compose.preparation import ValueToStore

NAMED_MAX = 5  # maximum number of names in one line


class PendingValue(NamedTuple):
    """A secret or config that comes with a job, paired with the stored entry of the same name.

    `is_changed` is None if the values cannot be compared, because the viewer role is not permitted
    to compare secrets, or configs that contain variables.
    """

    value: ValueToStore
    stored: StoredView | None
    is_changed: bool | None


def compare(client: Client, to_store: Sequence[ValueToStore]) -> list[PendingValue]:
    """Compare secrets and configs with those in the cluster, without storing anything."""
    kinds = {item.ref.kind for item in to_store}
    known = {(kind, view.name): view for kind in kinds for view in client.stored(kind)}
    found = []
    for item in to_store:
        stored = known.get((item.ref.kind, item.ref.name))
        found.append(PendingValue(item, stored, True if stored is None else _differs(client, item)))
    return found


def _differs(client: Client, value: ValueToStore) -> bool | None:
    try:
        if value.ref.kind == "config":
            return client.config_value(value.ref.name) != value.data
        return not client.compare_secret(value.ref.name, value.data).same
    except ApiProblem as problem:
        # These status codes mean that the token has only the viewer role, or that the agent is too
        # old to compare secrets.
        if problem.status not in (403, 404, 405):
            raise
        return None


def overwritten(job: str, values: Sequence[PendingValue]) -> list[str]:
    """Return warnings about secrets and configs that the job would overwrite but does not own."""
    changed = []
    for value, stored, is_changed in values:
        if stored is None or not is_changed:
            continue
        others = [name for name in stored.used_by if name != job]
        if stored.origin == MANUAL:
            why = "was set manually"
        elif others:
            why = f"is also used by {listed(others, NAMED_MAX)}"
        elif not stored.origin and value.ref.kind == "secret":
            why = "may have been set manually"
        else:
            continue
        changed.append(
            f"{value.ref} v{stored.version} {why}, and would be replaced by {value.origin}"
        )
    return changed


def store(
    client: Client, job: str, to_store: Sequence[ValueToStore], seen: Sequence[PendingValue] = ()
) -> None:
    """Store a job's secrets and configs. The job picks up the new versions when it is submitted.

    Raise ApiProblem with the code "conflict" if a value has changed since the comparison in `seen`.
    """
    versions = {item.value.ref: 0 if item.stored is None else item.stored.version for item in seen}
    stored = []
    redeployed_jobs = dict[str, None]()
    for item in to_store:
        ref = item.ref
        version = versions.get(item.ref)
        changed = client.store(
            ref.kind, ref.name, item.data, version, job, is_confidential=item.is_confidential
        )
        if changed.changed:
            stored.append(f"{item.ref} v{changed.version}")
        redeployed_jobs |= dict.fromkeys(changed.jobs)
    if stored:
        note(f"stored {listed(stored, NAMED_MAX)}")
    if redeployed_jobs:
        note(f"rolling them out to {listed(list(redeployed_jobs), NAMED_MAX)} too")


def plan_to_store(values: Sequence[PendingValue]) -> tuple[str, ...]:
    """Print the secrets and configs that `cube run` would store, and return their keys."""
    fresh = [item.value.ref for item in values if item.is_changed]
    uncomparable = [str(item.value.ref) for item in values if item.is_changed is None]
    if fresh:
        note(f"cube run would store {listed([str(ref) for ref in fresh], NAMED_MAX)}")
    if uncomparable:
        note(
            f"cube run would roll out {listed(uncomparable, NAMED_MAX)} too, if the value has changed"
        )
    return tuple(ref.key for ref in fresh)


def print_store_commands(to_store: Sequence[ValueToStore], words: str) -> None:
    """Print the commands for storing secrets and configs, since a job file cannot contain their values.

    `words` holds the command-line arguments that select the compose files.
    """
    if not to_store:
        return
    note(
        f"cube run {words} stores {plural(len(to_store), 'value')} first; to use the job file instead, run:"
    )
    for item in to_store:
        source = shlex.quote(item.origin) if item.is_file else f"-  # {item.origin}"
        note(f"  cube {item.ref.kind} set {item.ref.name} {source}")
