"""Apply log entries to the cluster state. This is the only way in which the state changes.

apply() never raises an exception for an entry that can be decoded. It is deterministic: it does not
depend on a clock, on randomness or on the iteration order of sets or Maps. If a command cannot be
carried out, the result is a Rejected value, and only that outcome is recorded.
"""

from typing import assert_never

import msgspec

from cube.model import commands as c
from cube.model.cluster import OUTCOMES_MAX, ClusterSettings, ClusterState, RememberedOutcome
from cube.model.commands.storage import AdoptVolume, RecordSaving, ReportVolumes
from cube.model.dns import RecordDnsNames, TakeOverRecords
from cube.model.events import Event
from cube.model.network.floating import LeaseAddress
from cube.model.outcome import Done, Outcome, Rejected, RejectReason
from cube.model.restarts import AnnounceRestart, AnnounceShutdown
from cube.model.security.apps import ChangeApp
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
from cube.model.storage.requests import Request, StartProjectOperation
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
    StreamCommand,
)
from cube.model.storage.verifications import (
    EndVerification,
    OpenTestCopy,
    StartTestCopy,
    StartVerification,
    VerifyCommand,
)
from cube.model.storage.volumes import RelocateVolume
from cube.model.units import format_size
from cube.statemachine import specs
from cube.statemachine.actors import announce, announce_leader
from cube.statemachine.draft import Draft
from cube.statemachine.handlers import (
    apps,
    autoscaling,
    backup_repository,
    certificates,
    deployments,
    dns,
    failovers,
    floating,
    jobs,
    join_tokens,
    levels,
    major_upgrades,
    network,
    nodes,
    notifications,
    one_offs,
    plans,
    project_operations,
    proxy_job,
    purge,
    repositories,
    rotation,
    runs,
    sites,
    standbys,
    stored,
    streams,
    tasks,
    timekeeping,
    trust,
    verifications,
    volume_contents,
    volume_operations,
)
from cube.statemachine.handlers.audit import audit_events

# Number of bytes by which a spec may grow when `count` changes. This allows jobs to be scaled even
# if the total spec size exceeds the limit.
COUNT_BYTES_MAX = 16
# Rejection messages are limited in size, because they may quote client input and the state keeps
# the last OUTCOMES_MAX outcomes.
REJECTION_BYTES_MAX = 1_000


class Step(msgspec.Struct, frozen=True):
    """The result of applying one entry.

    `index` identifies the entry that first produced the outcome. For a repeated command, this is an
    earlier entry.
    """

    state: ClusterState
    outcome: Outcome
    events: tuple[Event, ...]
    index: int


def apply(state: ClusterState, entry: c.Entry) -> Step:
    """Apply an entry and return the result. Each entry must be passed once, in index order."""
    command = entry.command
    now_ms = max(state.now_ms, entry.at_ms)
    remembered = state.outcomes.get(command.id)
    if remembered is not None:
        passed = msgspec.structs.replace(state, index=entry.index, term=entry.term, now_ms=now_ms)
        if remembered.digest != command.digest:
            refusal = Rejected(
                RejectReason.KEY_REUSED, "idempotency key already used for another request"
            )
            return Step(passed, refusal, (), entry.index)
        return Step(passed, remembered.outcome, (), remembered.index)
    if isinstance(command.body, c.CorrectTime):
        state = timekeeping.corrected(state, entry, command.body)
        now_ms = state.now_ms
    draft = Draft(state, entry.index, entry.term, now_ms, command.actor)
    body = command.body
    outcome = apps.admit(draft, body) or proxy_job.refusal(draft, body) or _dispatch(draft, body)
    if not isinstance(outcome, Rejected) and not isinstance(body, c.ApplyPlan):
        refused = apps.check_job(draft, body) or _check_specs_size(draft)
        outcome = refused or proxy_job.image_refusal(draft, body) or outcome
    if isinstance(outcome, Rejected):
        outcome = _shortened(outcome)
        events: tuple[Event, ...] = ()
        draft = Draft(state, entry.index, entry.term, now_ms)
    else:
        events = tuple(draft.events)
    if command.notes:
        events = (*events, *audit_events(state, command, outcome))
    return Step(_remember(draft.finish(), command, outcome), outcome, events, entry.index)


def _shortened(rejection: Rejected) -> Rejected:
    data = rejection.message.encode(errors="replace")
    if len(data) <= REJECTION_BYTES_MAX:
        return rejection
    return Rejected(rejection.reason, data[:REJECTION_BYTES_MAX].decode(errors="ignore") + "…")


_ClusterCommand = (
    c.AutoscaleGroup
    | c.InitCluster
    | c.ChangeSettings
    | c.RaiseLevel
    | c.StartRebalance
    | c.Noop
    | c.LockOut
    | StartProjectOperation
    | c.StoreVersion
    | c.RemoveStored
    | c.AdvanceCertificate
    | c.NoteTxtRecords
    | c.NoteExpiry
    | c.ForgetCertificates
    | c.RecordLookups
    | c.NotifyCommand
    | RecordDnsNames
    | TakeOverRecords
    | c.PushImage
    | c.RemoveImage
    | AssignStandby
    | EndStandby
    | RecordStandbyRound
    | RecordStandbyProgress
    | StreamCommand
    | FenceFailover
    | AcknowledgeFailover
    | RecordSalvage
    | LeaseAddress
    | VerifyCommand
)


def _start_or_stop(
    draft: Draft, body: c.StopJob | c.StartJob | c.TriggerJob | c.StartOneOff
) -> Outcome:
    match body:
        case c.StopJob():
            return jobs.stop(draft, body)
        case c.StartJob():
            return jobs.start(draft, body)
        case c.TriggerJob():
            return runs.trigger(draft, body)
        case c.StartOneOff():
            return one_offs.start(draft, body)


def _dispatch(draft: Draft, body: c.Body) -> Outcome:
    match body:
        case c.ApplyPlan():
            return plans.apply_plan(draft, body)
        case c.ReportTasks() | c.ReportImage():
            return tasks.handle_report(draft, body)
        case c.SubmitJob():
            return jobs.submit(draft, body)
        case c.ScaleJob():
            return jobs.scale(draft, body)
        case c.RestartJob():
            return jobs.restart(draft, body)
        case c.RollBackJob():
            return jobs.roll_back(draft, body)
        case c.SteerDeployment():
            return deployments.steer(draft, body)
        case c.StopJob() | c.StartJob() | c.TriggerJob() | c.StartOneOff():
            return _start_or_stop(draft, body)
        case c.DeleteJob():
            return jobs.delete(draft, body)
        case c.PurgeJob():
            return purge.purge(draft, body)
        case c.RestartTask() | c.StopTask() | c.NoteExec():
            return tasks.handle_user_command(draft, body)
        case c.CorrectTime():
            return timekeeping.announce_correction(draft, body)
        case c.RegisterNode():
            return nodes.register(draft, body)
        case c.SetNodeStatus():
            return nodes.set_status(draft, body)
        case AnnounceRestart():
            return nodes.announce_restart(draft, body)
        case AnnounceShutdown():
            return nodes.announce_shutdown(draft, body)
        case c.SetEligibility() | c.SetDrain() | c.SetLabels():
            return nodes.configure_node(draft, body)
        case c.RemoveNode():
            return nodes.remove(draft, body)
        case RelocateVolume() | ReportVolumes() | AdoptVolume() | RecordSaving() | RecordServer():
            return volume_contents.change(draft, body)
        case AdvanceVolumeOperation():
            return project_operations.advance(draft, body) or major_upgrades.advance(draft, body)
        case Request():
            return volume_operations.start(draft, body)
        case ForgetVolumeCopy():
            return volume_operations.forget(draft, body)
        case (
            ClaimRepository() | RecordNewRepository() | RecordRepositoryCheck() | RecordUnchanged()
        ):
            return backup_repository.change(draft, body)
        case c.InitTrust():
            return trust.init(draft, body)
        case c.CreateJoinToken() | c.UseJoinToken() | c.RemoveJoinToken():
            return join_tokens.change(draft, body)
        case c.CreateToken():
            return trust.create_token(draft, body)
        case ChangeApp():
            return apps.change(draft, body)
        case c.NoteTokenUse():
            return trust.note_token_use(draft, body)
        case c.RemoveToken() | RevokeTokens():
            return trust.remove_tokens(draft, body)
        case c.InstallGossipKey() | c.UseGossipKey() | c.RemoveGossipKey():
            return trust.change_gossip_keys(draft, body)
        case c.BeginCaRotation() | c.ResealSecrets() | c.EndRotationPhase():
            return rotation.rotate(draft, body)
        case _:
            return _dispatch_cluster_command(draft, body)


def _lock_out(draft: Draft, body: c.LockOut) -> Outcome:
    for step in body.steps():
        if isinstance(outcome := _dispatch(draft, step), Rejected):
            return outcome
    return Done()


def _dispatch_cluster_command(draft: Draft, body: _ClusterCommand) -> Outcome:
    match body:
        case c.StoreVersion():
            return stored.store(draft, body)
        case c.RemoveStored():
            return stored.remove(draft, body)
        case c.AdvanceCertificate() | c.NoteTxtRecords() | c.NoteExpiry() | c.ForgetCertificates():
            return certificates.change(draft, body)
        case c.RecordLookups():
            return sites.record_lookups(draft, body)
        case c.AddNotifyTarget() | c.RemoveNotifyTarget() | c.RecordFindings() | c.RecordDelivery():
            return notifications.change(draft, body)
        case RecordDnsNames() | TakeOverRecords():
            return dns.change(draft, body)
        case c.PushImage() | c.RemoveImage():
            return repositories.change(draft, body)
        case AssignStandby() | EndStandby() | RecordStandbyRound() | RecordStandbyProgress():
            return standbys.change(draft, body)
        case (
            RecordStream()
            | ReleaseCommits()
            | StartStandbyTask()
            | RecordArchive()
            | RecordCommits()
        ):
            return streams.change(draft, body)
        case FenceFailover() | AcknowledgeFailover() | RecordSalvage():
            return failovers.change(draft, body)
        case StartProjectOperation():
            return project_operations.start(draft, body)
        case StartVerification() | StartTestCopy() | OpenTestCopy() | EndVerification():
            return verifications.change(draft, body)
        case LeaseAddress():
            return floating.lease(draft, body)
        case c.LockOut():
            return _lock_out(draft, body)
        case c.InitCluster():
            return _init(draft, body)
        case c.ChangeSettings():
            return _change_settings(draft, body)
        case c.RaiseLevel():
            return levels.raise_level(draft, body)
        case c.AutoscaleGroup():
            return autoscaling.autoscale(draft, body)
        case c.StartRebalance():
            return _start_rebalance(draft)
        case c.Noop():
            announce_leader(draft)
            return Done(changed=False)
        case _:
            assert_never(body)


def _check_specs_size(draft: Draft) -> Rejected | None:
    """Reject a command that grows the total size of all job specs beyond the limit.

    The leader's plans are exempt, because a rollback must not fail for this reason.
    """
    current_bytes = draft.base.specs_bytes
    limit = specs.BYTES_MAX
    if draft.specs_bytes <= max(limit, current_bytes + COUNT_BYTES_MAX):
        return None
    return Rejected(
        RejectReason.LIMIT,
        f"the total size of all job specs would grow from {format_size(current_bytes)} to "
        f"{format_size(draft.specs_bytes)}, but the limit is {format_size(limit)}; remove unused "
        "jobs, or make their specs smaller",
    )


def _init(draft: Draft, body: c.InitCluster) -> Outcome:
    if draft.cluster_id:
        return Rejected(
            RejectReason.REFUSED, f"cluster {draft.cluster_name} is already initialized"
        )
    draft.cluster_id = body.cluster_id
    draft.cluster_name = body.name
    draft.settings = body.settings
    draft.level = body.level
    announce(draft, "created")
    return Done()


def _change_settings(draft: Draft, body: c.ChangeSettings) -> Outcome:
    given = {
        name: value
        for name in ClusterSettings.__struct_fields__
        if (value := getattr(body, name)) is not None
    }
    settings = msgspec.structs.replace(draft.settings, **given)
    if settings == draft.settings:
        return Done(changed=False)
    known = draft.settings.network.range
    if known and settings.network.range != known:
        return Rejected(RejectReason.REFUSED, f"the network range is {known} and cannot be changed")
    if refusal := sites.dashboard_refusal(draft, settings.ingress.dashboard_site):
        return refusal
    has_new_dns = settings.ingress.dns != draft.settings.ingress.dns
    if has_new_dns or settings.certificates != draft.settings.certificates:
        certificates.reset_failures(draft)
    if settings.volumes.identity != draft.settings.volumes.identity:
        backup_repository.forget_backups(draft)
    draft.settings = settings
    if settings.network.enabled:
        network.number_all(draft)
    announce(draft, "settings")
    return Done()


def _start_rebalance(draft: Draft) -> Outcome:
    is_new = draft.rebalance_since_ms == 0
    draft.rebalance_since_ms = draft.now_ms
    if is_new:
        announce(draft, "rebalance")
    return Done(changed=is_new)


def _remember(state: ClusterState, command: c.Command, outcome: Outcome) -> ClusterState:
    """Record the outcome under the command's id, and evict the oldest outcome if there are too many."""
    if isinstance(command.body, LeaseAddress):
        return state  # its serial prevents repeats, and one a second would evict all others
    sequence = state.outcome_next
    first = state.outcome_first
    outcomes = state.outcomes.set(
        command.id, RememberedOutcome(sequence, command.digest, state.index, outcome)
    )
    order = state.outcome_order.set(sequence, command.id)
    if sequence - first >= OUTCOMES_MAX:
        outcomes = outcomes.delete(order[first])
        order = order.delete(first)
        first += 1
    return msgspec.structs.replace(
        state,
        outcomes=outcomes,
        outcome_order=order,
        outcome_first=first,
        outcome_next=sequence + 1,
    )
