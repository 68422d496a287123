"""The handler for /v1/summary. The rules are in cube.api.project_summaries."""

from msgspec.structs import replace

from cube.api.call import Call, Reply
from cube.api.handlers.forecast import describe_risks, recent_forecast
from cube.api.handlers.jobs.jobs import summaries
from cube.api.project_summaries import summarize
from cube.api.recoveries import is_short_of_hosts
from cube.model.lifecycle import NodeStatus
from cube.model.views.summary import SummaryView

NO_FORECAST = "the effect of losing a host is not known yet; see cube plan lose"
NO_BACKUPS = (
    "backups are off; docs/guides/protect.md in Cube's repository shows how to turn them on"
)


async def show_summary(call: Call) -> Reply[SummaryView]:
    """Show the state, version, protection and last backup of each project."""
    state = call.state
    now_ms = call.api.now_ms()
    jobs = await summaries(call, [job for job in call.api.slots.ordered(state) if job.listed])
    has_quorum = call.api.cluster.log_status().quorum
    can_forecast = jobs and has_quorum and not is_short_of_hosts(state)
    forecast = await recent_forecast(call) if can_forecast else None
    is_whole = all(
        node.status is NodeStatus.READY and not node.engine_down_at_ms
        for node in state.nodes.values()
    )

    def reply() -> Reply[SummaryView]:
        projects = tuple(summarize(state, jobs, forecast.projects if forecast else (), now_ms))
        if not has_quorum:  # this node's state may be out of date
            projects = tuple(
                replace(item, state="unknown", data=item.data and "unknown", copied_at=None)
                for item in projects
            )
        risks = describe_risks(state, forecast) if forecast and is_whole else ()
        if can_forecast and is_whole and forecast is None:
            risks = (NO_FORECAST,)
        has_data = any(project.data and not project.is_minor for project in projects)
        if is_whole and has_data and not state.settings.volumes.repository:
            risks = (NO_BACKUPS, *risks)
        return call.json(SummaryView(projects, risks, state.index))

    return await call.in_thread(reply)
