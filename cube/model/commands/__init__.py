"""The commands that can be appended to the Raft log.

cube.statemachine has one function for each command. Ids and random seeds are part of the command.
Times come from the log entry, which is timestamped by the leader.
"""

import msgspec

from cube.model.commands.cluster import (
    ChangeSettings,
    CorrectTime,
    InitCluster,
    RaiseLevel,
    RegisterNode,
    RemoveNode,
    SetDrain,
    SetEligibility,
    SetLabels,
    SetNodeStatus,
    StartRebalance,
)
from cube.model.commands.jobs import (
    DeleteJob,
    NewMajor,
    NoteExec,
    PurgeJob,
    RestartJob,
    RestartTask,
    RollBackJob,
    ScaleJob,
    StartJob,
    StartOneOff,
    SteerDeployment,
    StopJob,
    StopTask,
    SubmitJob,
    TriggerJob,
)
from cube.model.commands.notifications import (
    AddNotifyTarget,
    NotifyCommand,
    RecordDelivery,
    RecordFindings,
    RemoveNotifyTarget,
)
from cube.model.commands.scheduling import (
    PLACEMENTS_MAX,
    REPORTS_MAX,
    ApplyPlan,
    AutoscaleGroup,
    GroupPlacement,
    PlannedPull,
    PlannedStop,
    ReportImage,
    ReportTasks,
    RunEnd,
    RunPlacement,
    RunStep,
    TaskReport,
)
from cube.model.commands.storage import (
    AdoptVolume,
    AdvanceCertificate,
    ForgetCertificates,
    NoteExpiry,
    NoteTxtRecords,
    OwnSecret,
    PushImage,
    RecordSaving,
    RemoveImage,
    RemoveStored,
    ReportVolumes,
    StoreVersion,
)
from cube.model.commands.trust import (
    BeginCaRotation,
    CreateJoinToken,
    CreateToken,
    EndRotationPhase,
    InitTrust,
    InstallGossipKey,
    LockOut,
    NoteTokenUse,
    RemoveGossipKey,
    RemoveJoinToken,
    RemoveToken,
    ResealSecrets,
    UseGossipKey,
    UseJoinToken,
)
from cube.model.dns import RecordDnsNames, TakeOverRecords
from cube.model.ids import CommandId
from cube.model.network.floating import LeaseAddress
from cube.model.network.lookups import RecordLookups
from cube.model.restarts import AnnounceRestart, AnnounceShutdown
from cube.model.security.apps import ChangeApp
from cube.model.security.audit import AuditNote
from cube.model.security.trust import RevokeTokens
from cube.model.servers import RecordServer
from cube.model.storage.operations import (
    AdvanceVolumeOperation,
    ClaimRepository,
    ForgetVolumeCopy,
    RecordNewRepository,
    RecordRepositoryCheck,
    RecordUnchanged,
)
from cube.model.storage.requests import StartProjectOperation, StartVolumeOperation
from cube.model.storage.standbys import (
    AcknowledgeFailover,
    AssignStandby,
    EndStandby,
    FenceFailover,
    RecordSalvage,
    RecordStandbyProgress,
    RecordStandbyRound,
)
from cube.model.storage.streams import (
    RecordArchive,
    RecordCommits,
    RecordStream,
    ReleaseCommits,
    StartStandbyTask,
)
from cube.model.storage.verifications import VerifyCommand
from cube.model.storage.volumes import RelocateVolume

__all__ = [
    "PLACEMENTS_MAX",
    "REPORTS_MAX",
    "AddNotifyTarget",
    "AdvanceCertificate",
    "ApplyPlan",
    "AutoscaleGroup",
    "BeginCaRotation",
    "Body",
    "ChangeSettings",
    "Command",
    "CorrectTime",
    "CreateJoinToken",
    "CreateToken",
    "DeleteJob",
    "EndRotationPhase",
    "Entry",
    "ForgetCertificates",
    "GroupPlacement",
    "InitCluster",
    "InitTrust",
    "InstallGossipKey",
    "LockOut",
    "NewMajor",
    "Noop",
    "NoteExec",
    "NoteExpiry",
    "NoteTokenUse",
    "NoteTxtRecords",
    "NotifyCommand",
    "OwnSecret",
    "PlannedPull",
    "PlannedStop",
    "PurgeJob",
    "PushImage",
    "RaiseLevel",
    "RecordDelivery",
    "RecordFindings",
    "RecordLookups",
    "RegisterNode",
    "RemoveGossipKey",
    "RemoveImage",
    "RemoveJoinToken",
    "RemoveNode",
    "RemoveNotifyTarget",
    "RemoveStored",
    "RemoveToken",
    "ReportImage",
    "ReportTasks",
    "ResealSecrets",
    "RestartJob",
    "RestartTask",
    "RollBackJob",
    "RunEnd",
    "RunPlacement",
    "RunStep",
    "ScaleJob",
    "SetDrain",
    "SetEligibility",
    "SetLabels",
    "SetNodeStatus",
    "StartJob",
    "StartOneOff",
    "StartRebalance",
    "SteerDeployment",
    "StopJob",
    "StopTask",
    "StoreVersion",
    "SubmitJob",
    "TaskReport",
    "TriggerJob",
    "UseGossipKey",
    "UseJoinToken",
]


class Noop(msgspec.Struct, frozen=True, tag="noop"):
    """A command that changes nothing, used as a barrier."""


Body = (
    InitCluster
    | ChangeSettings
    | RaiseLevel
    | StartRebalance
    | CorrectTime
    | RegisterNode
    | SetNodeStatus
    | AnnounceRestart
    | SetEligibility
    | SetDrain
    | SetLabels
    | RemoveNode
    | RelocateVolume
    | ReportVolumes
    | RecordSaving
    | RecordServer
    | AdoptVolume
    | AnnounceShutdown
    | LeaseAddress
    | StartVolumeOperation
    | StartProjectOperation
    | AdvanceVolumeOperation
    | ForgetVolumeCopy
    | AssignStandby
    | EndStandby
    | RecordStandbyRound
    | RecordStandbyProgress
    | RecordStream
    | ReleaseCommits
    | StartStandbyTask
    | RecordArchive
    | RecordCommits
    | FenceFailover
    | AcknowledgeFailover
    | RecordSalvage
    | ClaimRepository
    | RecordNewRepository
    | RecordRepositoryCheck
    | RecordUnchanged
    | VerifyCommand
    | SubmitJob
    | ScaleJob
    | AutoscaleGroup
    | RestartJob
    | RollBackJob
    | SteerDeployment
    | StopJob
    | StartJob
    | TriggerJob
    | StartOneOff
    | DeleteJob
    | PurgeJob
    | RestartTask
    | StopTask
    | NoteExec
    | ApplyPlan
    | ReportTasks
    | ReportImage
    | InitTrust
    | CreateJoinToken
    | UseJoinToken
    | RemoveJoinToken
    | CreateToken
    | NoteTokenUse
    | RemoveToken
    | RevokeTokens
    | LockOut
    | InstallGossipKey
    | UseGossipKey
    | RemoveGossipKey
    | BeginCaRotation
    | ResealSecrets
    | EndRotationPhase
    | StoreVersion
    | RemoveStored
    | AdvanceCertificate
    | NoteTxtRecords
    | NoteExpiry
    | ForgetCertificates
    | RecordLookups
    | RecordDnsNames
    | TakeOverRecords
    | AddNotifyTarget
    | RemoveNotifyTarget
    | RecordFindings
    | RecordDelivery
    | PushImage
    | RemoveImage
    | ChangeApp
    | Noop
)


class Command(msgspec.Struct, frozen=True, array_like=True):
    """A request to change the state, applied at most once per id.

    A command with a repeated id gets the original outcome. If its body has a different digest, it
    is rejected with KEY_REUSED. `notes` become events but do not affect the state, so older
    releases can safely ignore them.
    """

    id: CommandId
    body: Body
    actor: str = ""
    digest: str = ""
    notes: tuple[AuditNote, ...] = ()


class Entry(msgspec.Struct, frozen=True):
    """A committed log entry that contains a command."""

    index: int
    term: int
    at_ms: int
    command: Command
