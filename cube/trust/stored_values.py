"""Encrypt secrets for the Raft log, and fill in secrets and configs when tasks start.

A task's secrets are decrypted only on the node that runs the task, just before they are passed to
the driver.
"""

import contextlib
import hashlib
from collections.abc import Callable

import msgspec

from cube.model.cluster import ClusterState
from cube.model.errors import BadPacket, DriverFailed, Unavailable
from cube.model.ids import TaskId
from cube.model.launch import Launch, LaunchValue
from cube.model.security.apps import NameKind, owner_of
from cube.model.security.redaction import HIDDEN, RedactionBudget, hide_values
from cube.model.security.rotation import ResealedValue
from cube.model.security.trust import KEY_BYTES
from cube.model.security.variables import confidential_values
from cube.model.storage.repository import PASSWORD_SECRET, parse_password
from cube.model.storage.stored_values import (
    FINGERPRINT_BYTES,
    Stored,
    StoredKind,
    StoredRef,
    StoredVersion,
    is_reserved,
    refs_in_tasks,
)
from cube.trust.joining.keyring import Keyring, OpenEnvelope, SealEnvelope, open_sealed


class StoredValues:
    """Access to the values of stored secrets and configs.

    A secret's encryption is bound to its name, so it cannot be decrypted under another name.
    """

    def __init__(
        self,
        state: Callable[[], ClusterState],
        keyring: Keyring,
        open_envelope: OpenEnvelope,
        seal_envelope: SealEnvelope,
    ) -> None:
        self._state = state
        self._keyring = keyring
        self._open_envelope = open_envelope
        self._seal_envelope = seal_envelope
        self._budget = RedactionBudget()

    def seal(self, name: str, value: bytes) -> tuple[bytes, bytes]:
        """Return the encrypted secret and its fingerprint, to be stored in the Raft log.

        For a given secret, the same value always has the same fingerprint. Without the cluster key,
        the fingerprint cannot be used to guess the value. Raise Unavailable if the node has no keys
        yet.
        """
        keys = self._keyring.known
        ref = StoredRef(StoredKind.SECRET, name)
        known = self._state().stored.get(ref.key)
        if known is not None and keys.other_cluster_key is not None:
            newest = known.newest
            if newest.fingerprint == _fingerprint(keys.other_cluster_key, name, value):
                # A secret whose value has not changed must keep its fingerprint during a key
                # rotation.
                return newest.data, newest.fingerprint
        sealed = self._seal_envelope(keys.cluster_key, ref.key, value)
        return sealed, _fingerprint(keys.cluster_key, name, value)

    def site_key(self) -> bytes:
        """Return the key from which the cluster's self-issued site certificates are derived.

        It comes from the cluster key, so it is the same on all nodes. Raise Unavailable if the node
        has no keys yet.
        """
        key = self._keyring.known.cluster_key
        return hashlib.blake2b(key=key, digest_size=KEY_BYTES, person=b"cube-sites").digest()

    def reseal(self, stored: Stored, version: StoredVersion) -> ResealedValue:
        """Re-encrypt a secret version with the current key. Raise BadPacket if it cannot be decrypted."""
        keys = self._keyring.known
        name = stored.name
        value = open_sealed(keys, self._open_envelope, stored.ref.key, version.data)
        return ResealedValue(
            name,
            version.version,
            version.fingerprint,
            self._seal_envelope(keys.cluster_key, stored.ref.key, value),
            _fingerprint(keys.cluster_key, name, value),
        )

    def kept(self, name: str) -> bytes | None:
        """Return the newest value of a secret that Cube manages, or None if it cannot be read."""
        ref = StoredRef(StoredKind.SECRET, name)
        stored = self._state().stored.get(ref.key)
        if stored is None:
            return None
        try:
            keys = self._keyring.known
            return open_sealed(keys, self._open_envelope, ref.key, stored.newest.data)
        except BadPacket, Unavailable:
            return None

    def text_of(self, key: str, version: int) -> str:
        """Return a version of a secret or config by StoredRef.key, or "" if it is not readable text."""
        if (stored := self._state().stored.get(key)) is not None:
            with contextlib.suppress(DriverFailed):
                return self._text(LaunchValue(stored.ref, version), key)
        return ""

    def login(self, secret: str) -> str:
        """Return the registry credentials stored in this secret. May raise DriverFailed."""
        return self._text(LaunchValue(StoredRef(StoredKind.SECRET, secret), 0), "registry_secret")

    def with_login(self, launch: Launch) -> Launch:
        """Return the launch spec with its registry credentials filled in.

        May raise DriverFailed.
        """
        if launch.login_from is None:
            return launch
        login = self._text(launch.login_from, "registry_secret")
        return msgspec.structs.replace(launch, login=login, login_from=None)

    def complete(self, launch: Launch) -> Launch:
        """Return the launch spec with all secrets and configs filled in.

        May raise DriverFailed.
        """
        launch = self.with_login(launch)
        if not launch.env_from and not launch.files:
            return launch
        resolved_env = {
            key: self._text(value, f"env {key}") for key, value in launch.env_from.items()
        }
        files = tuple(
            msgspec.structs.replace(file, data=self._value(file.value)) for file in launch.files
        )
        # Cube's own environment variables take precedence. In practice there are no conflicts,
        # because a task group may not define variables with those names.
        return msgspec.structs.replace(
            launch, env=resolved_env | launch.env, env_from={}, files=files
        )

    def hide(self, task_id: TaskId, text: str, now_ms: int) -> str:
        """Return the text with the secret versions and the variables that the task received redacted.

        A config that holds a variable's value counts as a secret.
        Redacting any other value would let the task confirm guesses of it. The whole text is hidden
        if the task's secrets are unknown, or if its application or job has used up its budget.
        `now_ms` is monotonic time.
        """
        if not text:
            return text
        state = self._state()
        task = state.tasks.get(task_id)
        job = None if task is None else state.jobs.get(task.job_id)
        spec = None if task is None or job is None else job.spec_of(task.version)
        if task is None or spec is None or task.group not in spec.groups:
            has_secrets = any(
                stored.kind is StoredKind.SECRET and not is_reserved(stored.name)
                for stored in state.stored.values()
            )
            return HIDDEN if has_secrets else text
        uses = state.uses_of(task)
        sizes_bytes = {}
        for ref in refs_in_tasks(spec.groups[task.group]):
            stored = state.stored.get(ref.key)
            is_secret = stored and (ref.kind is StoredKind.SECRET or stored.is_confidential)
            if stored and is_secret and (version := stored.at(uses.get(ref.key, 0))):
                sizes_bytes[LaunchValue(ref, version.version)] = version.size_bytes
        variables = confidential_values(spec)[task.group]
        if not sizes_bytes:
            return hide_values(text, (), variables) if variables else text
        name = NameKind.JOB.of(task.job)
        if not self._budget.spend(owner_of(state.apps, name) or name, sizes_bytes.values(), now_ms):
            return HIDDEN
        values = []
        for value in sizes_bytes:
            with contextlib.suppress(DriverFailed):  # the task cannot have received it either
                values.append(self._value(value))
        return hide_values(text, values, variables)

    def _text(self, value: LaunchValue, what: str) -> str:
        try:
            text = self._value(value).decode()
        except UnicodeDecodeError:
            text = "\0"
        if "\0" in text:
            raise DriverFailed(
                "secret_not_text",
                f"{what}: {value.ref} is not text; mount it as a file instead",
                transient=False,
            ) from None
        return text

    def _value(self, value: LaunchValue) -> bytes:
        stored = self._state().stored.get(value.ref.key)
        version = None
        if stored is not None:
            version = stored.at(value.version) if value.version else stored.newest
        if version is None:
            which = f"version {value.version} of " if value.version else ""
            raise DriverFailed(
                f"{value.ref.kind.value}_missing",
                f"there is no {which}{value.ref}",
                transient=False,
            )
        if value.ref.kind is StoredKind.CONFIG:
            return version.data
        try:
            keys = self._keyring.known
            return open_sealed(keys, self._open_envelope, value.ref.key, version.data)
        except BadPacket, Unavailable:
            # Drop the original exception, because it adds no information and a secret's value must
            # never be revealed.
            raise DriverFailed(
                "secret_sealed",
                f"{value.ref} cannot be decrypted with this cluster's key; set it again",
                transient=False,
            ) from None


def _fingerprint(cluster_key: bytes, name: str, value: bytes) -> bytes:
    if name == PASSWORD_SECRET:
        # Use the value that restic gets, so that a stolen password plus a newline is not new.
        with contextlib.suppress(ValueError):
            value = parse_password(value).encode()
    key = hashlib.blake2b(
        name.encode(), key=cluster_key, digest_size=KEY_BYTES, person=b"cube-fingerprint"
    ).digest()
    return hashlib.blake2b(value, key=key, digest_size=FINGERPRINT_BYTES).digest()
