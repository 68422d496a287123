from __future__ import annotations

import msgspec


class WorkerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The worker's timeouts and retry limits. Defaults suit real nodes; tests shorten them."""

    report_delay_ms: int = 20  # delay that lets a node's reports share one log entry
    report_retry_ms: int = 200  # delay after a failed report; doubles each time
    # maximum retry delay, so a new leader receives all reports within this time
    report_retry_ms_max: int = 5_000
    report_again_ms: int = (
        # delay before resending a report that was acknowledged but is missing from the state;
        # doubles each time
        1_000
    )
    report_again_ms_max: int = 60_000
    reports_per_minute_max: int = (
        30  # limit per task, so that a crash loop cannot fill the log; final states are exempt
    )
    # delay that lets reports of tasks in crash loops share one log entry
    loop_delay_ms: int = 1_000
    # interval between full driver listings, which catch missed change notifications
    resync_ms: int = 60_000
    recover_retry_ms: int = 1_000  # delay before retrying an unresponsive engine; doubles each time
    recover_retry_ms_max: int = 15_000
    driver_patience_ms: int = (
        10_000  # how long a new task waits for a driver that has never responded
    )
    start_retries_max: int = 3  # retries after a transient error while preparing or starting
    # Number of retries during an engine outage, for a task that has already run on this node. They
    # take about five minutes, after which the task can move to another node.
    engine_retries_max: int = 32
    start_retry_ms: int = 1_000  # delay before retrying a start; doubles each time
    start_retry_ms_max: int = 10_000
    # delay before retrying a stop or removal; doubles each time, and retries never end
    stop_retry_ms: int = 1_000
    stop_retry_ms_max: int = 30_000
    probe_start_ms: int = 500  # maximum interval between probes until a check first succeeds
