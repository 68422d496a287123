"""API views of services, their endpoints and their addresses."""

import msgspec


class EndpointView(msgspec.Struct, frozen=True):
    """A task that backs a service. `address` is HOST:PORT, or only HOST if there is no port."""

    task_id: str
    task: str
    node: str
    address: str


class SiteView(msgspec.Struct, frozen=True):
    """A host name that is routed to a service over HTTPS.

    `state` is the certificate's state: `none`, `waiting`, `ordering`, `failed`, `valid`, or `own`
    if a user supplied it. `certificate` describes the state and its reason for display, and
    `message` holds only the reason. `until` is the expiry time of a valid certificate.
    """

    name: str
    state: str
    certificate: str
    message: str = ""
    until: str | None = None


class AnswerView(msgspec.Struct, frozen=True):
    """An address at which a port can be reached from outside the cluster.

    `url` is http://HOST:PORT/, or HOST:PORT if the port is not meant for browsers. If
    `is_everywhere` is true, all nodes except those in `missing` serve the port. Otherwise only the
    node named in `node` serves it. `node` is empty if all nodes share one host. `is_local` means
    that only programs on that host can connect.
    """

    url: str
    node: str = ""
    is_everywhere: bool = False
    missing: tuple[str, ...] = ()
    is_local: bool = False


class ServiceView(msgspec.Struct, frozen=True):
    """A service and the tasks that currently back it.

    `name` is job.group.port, or job.group for a group that has no ports and is reached by name.
    `vip` is the service's address in the task network, if it has one, and `target` is the port at
    that address. `published` is the port opened on every node, or 0. `count` is the group's task
    count, and `healthy` is the number of tasks that are serving. `names` lists the service's names
    within the job. Only tasks in one of `networks` can resolve these names.
    """

    name: str
    job: str
    group: str
    port: str
    protocol: str
    endpoints: tuple[EndpointView, ...]
    vip: str = ""
    published: int = 0
    sites: tuple[SiteView, ...] = ()
    healthy: int = 0
    count: int = 0
    names: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    answers: tuple[AnswerView, ...] = ()
    target: int = 0
    names_tasks: bool = False  # the names resolve to the tasks' own addresses instead of `vip`
