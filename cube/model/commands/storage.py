"""Commands that store secrets, configs, site certificates and images, or record volumes."""

import msgspec

from cube.model.ids import NodeId, TaskId
from cube.model.images.repository import PushedImage
from cube.model.network.certificates import SiteCertificate
from cube.model.storage.operations import Contents, DataDirectory
from cube.model.storage.stored_values import StoredKind
from cube.model.task import Saving


class StoreVersion(msgspec.Struct, frozen=True, tag="store"):
    """A command to store a new version of a secret or config.

    For a secret, `data` is encrypted, and equal values have the same `fingerprint`. `size_bytes` is
    the size of the plaintext. `expected_version` works as in SubmitJob. The job named `except_job`
    is not redeployed, because it is about to be submitted and will get the new value at that point.
    """

    kind: StoredKind
    name: str
    data: bytes
    size_bytes: int
    fingerprint: bytes = b""
    expected_version: int | None = None
    except_job: str = ""
    is_confidential: bool = False  # see Stored

    def __repr__(self) -> str:
        return f"StoreVersion({self.kind} {self.name}, {self.size_bytes} bytes)"


class RemoveStored(msgspec.Struct, frozen=True, tag="unstore"):
    """A command to remove a secret or config that is not used by any job."""

    kind: StoredKind
    name: str


class OwnSecret(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An encrypted secret for Cube's internal use. See StoreVersion."""

    name: str
    data: bytes
    size_bytes: int
    fingerprint: bytes

    def __repr__(self) -> str:
        return f"OwnSecret({self.name}, {self.size_bytes} bytes)"


class AdvanceCertificate(msgspec.Struct, frozen=True, tag="cert"):
    """The leader's update on the progress of obtaining a site's certificate.

    `secrets` can contain a new cert/NAME secret, the ACME account and the pending ACME order.
    `challenges` are (token, response) pairs to add. When the order ends, its secret and all
    challenges are removed. The command is rejected if a user has set cert/NAME.
    """

    term: int
    certificate: SiteCertificate
    secrets: tuple[OwnSecret, ...] = ()
    challenges: tuple[tuple[str, str], ...] = ()


class NoteTxtRecords(msgspec.Struct, frozen=True, tag="cert_txt"):
    """The leader's list of a certificate's TXT records, so that any later leader can delete them.

    It is sent before a record is created, and after the records have been deleted.
    """

    term: int
    name: str
    values: tuple[str, ...]


class NoteExpiry(msgspec.Struct, frozen=True, tag="cert_expiry"):
    """The leader's report of when the certificate in this version of a user's secret expires."""

    term: int
    secret: str
    version: int
    expires_at_ms: int


class ForgetCertificates(msgspec.Struct, frozen=True, tag="cert_forget"):
    """The leader's command to remove the certificates of host names that no job uses any more."""

    term: int
    names: tuple[str, ...]


class PushImage(msgspec.Struct, frozen=True, tag="image"):
    """A command to record an image whose blobs are all stored on nodes.

    If the tag is empty, the image is known only by its digest. The time of the push and the actor
    come from the log entry. `keep` is the number of images that the repository retains in addition
    to those needed by jobs or tags. `is_build` is True if a deploy has built the image for itself.
    """

    repository: str
    tag: str
    image: PushedImage
    keep: int
    is_build: bool = False


class RemoveImage(msgspec.Struct, frozen=True, tag="unimage"):
    """A command to remove a tag or an image. It is rejected while a job version needs the image.

    Removing an image's last tag removes the image. Removing a digest also removes its tags.
    """

    repository: str
    reference: str


class WrittenVolume(msgspec.Struct, frozen=True):
    """An anonymous volume to which a task has written."""

    task_id: TaskId
    target: str
    engine_name: str


class SeenVolume(msgspec.Struct, frozen=True):
    """What a node found in the Docker volume that it took for the volume's current copy.

    `is_left_by_task` means that a task may have emptied it (see cube.data.volumes.contents).
    A copy that `is_unexamined` is reported in the same way.
    """

    name: str
    engine_name: str
    contents: Contents
    is_left_by_task: bool = False
    is_unchanged: bool = False
    identity: str = ""  # see VolumeData.identity
    databases: tuple[DataDirectory, ...] = ()


class MountedVolumes(msgspec.Struct, frozen=True):
    """The paths of a slot's anonymous volumes, present or dropped, at which its task has a volume."""

    task_id: TaskId
    targets: tuple[str, ...]


class RecordSaving(msgspec.Struct, frozen=True, tag="task_saving"):
    """A node's command to set Task.saving."""

    task_id: TaskId
    saving: Saving | None


class ReportVolumes(msgspec.Struct, frozen=True, tag="volume_report"):
    """A node's report of what its volumes hold. Outdated parts are ignored.

    `idle` holds new values of Task.idle_attempt.
    """

    node_id: NodeId
    written: tuple[WrittenVolume, ...] = ()
    seen: tuple[SeenVolume, ...] = ()
    mounted: tuple[MountedVolumes, ...] = ()
    idle: dict[TaskId, int] = {}


class AdoptVolume(msgspec.Struct, frozen=True, kw_only=True, tag="volume_adopt"):
    """A command to take over a Docker volume that the cluster did not create.

    It becomes the volume `name`, by default its own. With a `target`, it goes to the given slot.
    """

    node_id: NodeId
    engine_name: str
    job: str = ""
    name: str = ""
    group: str = ""
    slot: int = 0
    target: str = ""
