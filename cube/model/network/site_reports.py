"""The nodes' reports about sites whose requests fail. See cube.sites.core.failing_sites."""

import msgspec

from cube.model.ids import JobId


class SiteReport(msgspec.Struct, frozen=True):
    """A node's report that its requests for a site fail or, if `status` is 0, that they succeed.

    `since_ms` is the time of the first failure, on the node's clock. `tasks_at_ms` is the cluster
    time at which the group's newest task had begun to serve by then.
    """

    job_id: JobId
    site: str
    group: str = ""
    status: int = 0
    since_ms: int = 0
    tasks_at_ms: int = 0
