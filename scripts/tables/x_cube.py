"""Generate the tables in docs/reference/x-cube.md from the keys of job files."""

from typing import NamedTuple

from tables.job_file import contents, table

from cube.model.spelling import COMPOSE_FILE


class Part(NamedTuple):
    """A section of the page.

    `path` is the table of a job file. `keys` selects the keys that Compose has no equivalent for,
    and is empty if that is true of all.
    """

    title: str
    path: str
    example: str
    keys: tuple[str, ...] = ()


PARTS = (
    Part(
        "Volumes",
        "volumes.X",
        """
services:
  db:
    image: postgres:17
    volumes: [db:/var/lib/postgresql/data]
volumes:
  db:
    x-cube: {max_loss: 1m, backup: 6h, keep: {daily: 14}}
""",
    ),
    Part(
        "Services",
        "groups.X",
        """
services:
  web:
    image: nginx:1.27
    expose: [80]
    x-cube: {ingress: [shop.example.com]}
  scheduler:
    image: shop/scheduler:1
    x-cube: {at_most_one: true}
""",
        (
            *("ingress", "ingress_tls", "ingress_h2c", "ingress_sticky_cookie", "at_most_one"),
            *("on_partition", "lost_after", "disposable", "time_limit", "shutdown_delay"),
            "templates",
        ),
    ),
    Part(
        "Middlewares",
        "groups.X.middlewares[]",
        """
services:
  admin:
    image: nginx:1.27
    expose: [80]
    x-cube:
      ingress: [admin.example.com]
      middlewares:
        - allow: [198.51.100.0/24]
""",
    ),
    Part(
        "Autoscaling",
        "groups.X.autoscale",
        """
services:
  web:
    image: nginx:1.27
    deploy: {resources: {reservations: {cpus: "0.5"}}}
    x-cube:
      autoscale: {min: 2, max: 10}
""",
    ),
    Part(
        "Updates",
        "groups.X.update",
        """
services:
  web:
    image: nginx:1.27
    deploy: {replicas: 4}
    x-cube:
      update: {canaries: 1, deadline: 10m}
""",
        ("canaries", "deadline"),
    ),
    Part(
        "Placement",
        "groups.X.placement",
        """
services:
  web:
    image: nginx:1.27
    x-cube:
      placement:
        affinities: [{attribute: node.labels.disk, operator: "==", value: ssd}]
""",
        ("policy", "affinities"),
    ),
    Part(
        "Rescheduling",
        "groups.X.reschedule",
        """
services:
  worker:
    image: shop/worker:1
    x-cube:
      reschedule: {attempts: 3}
""",
    ),
    Part(
        "The project",
        "",
        """
x-cube: {priority: 60, meta: {team: web}}
services:
  web:
    image: nginx:1.27
""",
        ("priority", "meta"),
    ),
    Part(
        "Schedules",
        "cron",
        """
services:
  report:
    image: shop/report:1
    x-cube:
      cron: {schedule: "30 6 * * MON-FRI", timezone: Europe/Berlin}
""",
    ),
)


def reference() -> str:
    parts = [contents(part.title for part in PARTS)]
    for title, path, example, keys in PARTS:
        rows = table(path, keys, COMPOSE_FILE).replace("| table |", "| map |")
        parts += [f"## {title}", f"```yaml\n{example.strip()}\n```", rows]
    return "\n\n".join(parts)
