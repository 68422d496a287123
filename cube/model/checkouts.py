"""The record of the checkout from which a job version was deployed.

Deploys come from different checkouts, and one may lack what another had, such as `.env` or the files
that Git ignores. This record lets the next deploy tell such a gap from a change. It holds no values,
and it is not part of the spec, so a difference between two checkouts restarts nothing.
"""

import msgspec

CHECKOUT_KEY = "checkout"  # holds the record in a job that is sent as JSON
BUILDS_KEY = "builds"  # holds SubmitJob.builds there
BUILDS_LEVEL = 8  # the feature level of the first agents that accept that key
BYTES_MAX = 256 << 10
ROOTS_MAX = 256  # per volume and field
NAMES_SHOWN_MAX = 5
ENV_FILE = "env_file:"  # precedes the path of an optional env_file, which counts as a variable

# Maps the name of a volume to paths in it. Each includes what is below it, and "" is everything.
Roots = dict[str, tuple[str, ...]]


class Checkout(msgspec.Struct, frozen=True, forbid_unknown_fields=True, weakref=True):
    """The variables that a compose file used, and what Git knew about its copied files.

    - `variables`: those that had a value.
    - `unset`: those that were left empty or omitted, because they were not set.
    - `untracked`: the copied files that Git did not track. A volume is missing if there was no
      repository.
    - `deleted`, `kept`: what to do with the previous version's files that this one lacks. This
      overrides the volume's manifest, which is only as recent as the last start of a task.
    - `paths`: the local path of each volume whose name does not show it, for messages.
    """

    variables: tuple[str, ...] = ()
    unset: tuple[str, ...] = ()
    untracked: Roots = {}
    deleted: Roots = {}
    kept: Roots = {}
    paths: dict[str, str] = {}

    def without_files(self) -> Checkout:
        return Checkout(self.variables, self.unset)


def within_limit(checkout: Checkout) -> Checkout | None:
    """Return as much of the record as may be stored. Files about which it is silent are kept."""
    for part in (checkout, checkout.without_files()):
        if part != Checkout() and len(msgspec.json.encode(part)) <= BYTES_MAX:
            return part
    return None
