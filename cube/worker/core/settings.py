import msgspec

from cube.model.lifecycle import GIVE_UP_MS


class WorkerSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The worker's timeouts and retry limits.

    The defaults are suitable for real nodes. Tests use shorter values.
    """

    # how long to wait before sending reports, so that several can be batched into one log entry
    report_delay_ms: int = 20
    report_retry_ms: int = 200  # delay before retrying a failed report; doubles after each failure
    # maximum delay between report retries, which ensures that a new leader receives all reports
    # within this time
    report_retry_ms_max: int = 5_000
    report_again_ms: int = (
        # delay before resending a report that was acknowledged but is missing from the state;
        # doubles each time
        1_000
    )
    report_again_ms_max: int = 60_000
    reports_per_minute_max: int = (
        # Rate limit on each task's reports, so that a crash loop cannot fill the Raft log. Reports
        # of final states are exempt.
        30
    )
    # how long to delay reports for crash-looping tasks, so that several can be batched into one log
    # entry
    loop_delay_ms: int = 1_000
    # interval between full driver listings, which catch missed change notifications
    resync_ms: int = 60_000
    recover_retry_ms: int = 1_000  # delay before retrying an unresponsive engine; doubles each time
    recover_retry_ms_max: int = 15_000
    driver_patience_ms: int = (
        10_000  # how long a new task waits for a driver that has never responded
    )
    # number of retries after a transient error while preparing or starting a task
    start_retries_max: int = 3
    give_up_ms: int = GIVE_UP_MS  # see cube.worker.core.outages
    survey_ms: int = 1_000  # interval between looks at the host while an engine is down
    start_retry_ms: int = 1_000  # delay before retrying a start; doubles each time
    start_retry_ms_max: int = 10_000
    # delay before retrying a stop or removal; doubles each time, and retries never end
    stop_retry_ms: int = 1_000
    stop_retry_ms_max: int = 30_000
    # maximum interval between runs of a health check until it first succeeds
    probe_start_ms: int = 500
