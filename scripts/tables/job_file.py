"""Generate the tables in docs/reference/job-file.md."""

import re
from collections.abc import Collection, Iterable

from cube.jobfile.keys import SECTIONS
from cube.jobfile.reference import default_of, type_of
from cube.jobfile.section import REQUIRED, Key
from cube.model.spelling import JOB_FILE, Spelling

NOTHING = "–"
# Maps the path of each TOML table to a heading and an example. An example is a partial or complete
# job file.
EXAMPLES: dict[str, tuple[str, str]] = {
    "": (
        "The job",
        """
name = "shop"
type = "service"
priority = 60

[meta]
team = "web"
""",
    ),
    "cron": (
        "[cron]",
        """
name = "report"
type = "cron"

[cron]
schedule = "30 6 * * MON-FRI"     # 6:30 on working days
timezone = "Europe/Berlin"

[groups.report]
image = "shop/report:1"
""",
    ),
    "groups.X": (
        "[groups.X]",
        """
name = "shop"
type = "service"

[groups.web]
image = "nginx:1.27"
count = 2
env = { LOG_LEVEL = "info", DB_PASSWORD = { secret = "db-password" }, DB = { service = "db.5432" } }
depends_on = ["db"]
stop_timeout = "30s"

[groups.db]
image = "postgres:17"
at_most_one = true
ports.sql.target = 5432

[groups.worker]
driver = "process"                # a program of the host, without a container
command = ["python3", "-m", "http.server"]
""",
    ),
    "groups.X.resources": (
        "[groups.X.resources]",
        """
[groups.web.resources]
cpu = 0.5
memory = "256MiB"
memory_max = "512MiB"
""",
    ),
    "groups.X.ports.X": (
        "[groups.X.ports.X]",
        """
[groups.web.ports.http]
target = 80
publish = 8080                    # http://ANY-NODE:8080/
""",
    ),
    "groups.X.mounts[]": (
        "[[groups.X.mounts]]",
        """
[[groups.db.mounts]]
type = "volume"                   # kept; later tasks start on the node that has it
source = "shop-db"
target = "/var/lib/postgresql/data"

[[groups.db.mounts]]
type = "secret"                   # readable at /run/secrets/db-password
source = "db-password"
""",
    ),
    "groups.X.checks[]": (
        "[[groups.X.checks]]",
        """
[[groups.web.checks]]
type = "http"                     # passes if the answer has a status from 200 to 399
path = "/healthz"
interval = "5s"
start_period = "1m"

[[groups.web.checks]]
type = "exec"                     # passes if the command exits with 0
command = ["test", "-e", "/tmp/ready"]
on_failure = "ignore"

[groups.web.ports.http]
target = 80
""",
    ),
    "groups.X.middlewares[]": (
        "[[groups.X.middlewares]]",
        """
[[groups.web.middlewares]]
strip_prefixes = ["/shop"]
response_headers = { Strict-Transport-Security = "max-age=31536000" }
compress = true
""",
    ),
    "groups.X.autoscale": (
        "[groups.X.autoscale]",
        """
[groups.web]
image = "nginx:1.27"
resources.cpu = 0.5
autoscale = { min = 2, max = 10, cpu = 0.7 }   # aim at 0.35 cores a task
""",
    ),
    "groups.X.restart": (
        "[groups.X.restart]",
        """
[groups.web.restart]
attempts = 5
window = "5m"
""",
    ),
    "groups.X.reschedule": (
        "[groups.X.reschedule]",
        """
[groups.web.reschedule]
attempts = 3
""",
    ),
    "groups.X.update": (
        "[groups.X.update]",
        """
[groups.web.update]
parallelism = 2
order = "start-first"
canaries = 1                      # then it waits for `cube deployment promote shop`
""",
    ),
    "groups.X.placement": (
        "[groups.X.placement]",
        """
[groups.db.placement]
max_per_node = 1
spread_over = ["node.labels.zone"]
constraints = [{ attribute = "node.labels.disk", operator = "==", value = "ssd" }]
affinities = [{ attribute = "node.labels.zone", operator = "in", value = ["a", "b"], weight = 80 }]
""",
    ),
    "groups.X.placement.affinities[]": (
        "Conditions",
        """
[groups.web.placement]
constraints = [
  { attribute = "node.name", operator = "in", value = ["n1", "n2"] },
  { attribute = "driver.docker.version", operator = ">=", value = "24" },
  { attribute = "node.labels.gpu", operator = "exists" },
]
""",
    ),
    "groups.X.docker": (
        "[groups.X.docker]",
        """
[groups.web.docker]
read_only = true
cap_drop = ["ALL"]
cap_add = ["NET_BIND_SERVICE"]
""",
    ),
    "groups.X.docker.post_start[]": (
        "[[groups.X.docker.post_start]]",
        """
[[groups.web.docker.post_start]]
command = ["chown", "101", "/var/cache/nginx"]
user = "root"
""",
    ),
    "groups.X.docker.pre_stop[]": (
        "[[groups.X.docker.pre_stop]]",
        """
[[groups.web.docker.pre_stop]]
command = ["nginx", "-s", "quit"]
""",
    ),
    "volumes.X": (
        "[volumes.X]",
        """
name = "shop"
type = "service"

[groups.db]
image = "postgres:17"
mounts = [{ type = "volume", source = "shop-db", target = "/var/lib/postgresql/data" }]

[volumes.shop-db]
backup = "6h"
keep = { daily = 14, monthly = 12 }
""",
    ),
}


def reference() -> str:
    parts = [contents(EXAMPLES[path][0] for path in SECTIONS)]
    for path, section in SECTIONS.items():
        title, example = EXAMPLES[path]
        parts += [f"## {title}", section.intro, f"```toml\n{example.strip()}\n```"]
        parts.append(table(path))
    return "\n\n".join(parts)


def contents(headings: Iterable[str]) -> str:
    """Return a line of links to the headings, using GitHub's anchor names."""
    anchors = {
        heading: re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings
    }
    return " · ".join(f"[{heading.strip('[]')}](#{anchor})" for heading, anchor in anchors.items())


def table(path: str, only: Collection[str] = (), spelling: Spelling = JOB_FILE) -> str:
    """Return the table of a section's keys, or of those in `only`."""
    lines = ["| key | value | default | what it does |", "|---|---|---|---|"]
    for name, key in SECTIONS[path].documented.items():
        if only and name not in only:
            continue
        default = default_of(path, name)
        if default != REQUIRED:
            default = key.default_note or (f"`{default}`" if default else NOTHING)
        if spelling.is_compose:
            default = default.replace(" = ", ": ")  # a TOML table becomes a YAML map
        lines.append(
            f"| `{name}` | {type_of(path, name)} | {default} | {_description(key, spelling)} |"
        )
    return "\n".join(lines)


def _description(key: Key, spelling: Spelling) -> str:
    parts = [key.help]
    if key.process_help is None:
        parts.append("Containers only.")
    elif key.process_help:
        text = key.process_help.lstrip("+")
        parts.append(f"Processes: {text[0].lower()}{text[1:]}")
    if key.needs:
        name, _, value = key.needs.partition(" = ")
        parts.append(f"Requires {key.needs_note or f'`{spelling.setting(name, value)}`'}.")
    if key.more:
        parts.append(f"[More]({key.more})")
    return " ".join(parts)
