"""A short description of each job file key.

docs/job-file.md and `cube job init --all` are generated from this module; types, limits and
defaults come from the model. A test checks that no key is missing. The texts are Markdown, and
become comments in a generated job file.
"""

from __future__ import annotations

from cube.jobfile.docker_reference import DOCKER, ONLY_CONTAINERS, Key, Section

__all__ = ["SECTIONS", "Key", "Section"]

# Keyed by table path, where X stands for a user-chosen name.
SECTIONS: dict[str, Section] = {
    "": Section(
        "The first lines of the file.",
        {
            "name": Key("The job's name: a-z, 0-9 and -, at most 63 characters.", '"shop"'),
            "type": Key(
                "`service` runs until it is stopped, `batch` until it has completed, `cron` completes "
                "at times of a schedule, and `system` runs once on every node.",
                '"service"',
            ),
            "priority": Key(
                "Jobs with a higher number are placed first, and may take the place of others if the "
                "cluster's setting `preemption` is on."
            ),
            "meta": Key("Words of your own about the job. Cube only shows them.", '{ team = "web" }'),
        },
    ),
    "cron": Section(
        'When a job runs. Required for `type = "cron"`, and only accepted there.',
        {
            "schedule": Key(
                "Minute, hour, day, month and weekday, as cron reads them.", '"30 6 * * *"',
            ),
            "timezone": Key("The time zone of the schedule."),
            "overlap": Key(
                "What happens if the last run has not completed: `forbid` skips the new one, "
                "`replace` stops the old one, `allow` runs both."
            ),
        },
    ),
    "groups.X": Section(
        "A group is a number of equal tasks. `X` is its name: other tasks of the job reach it by that "
        "name, and its tasks are called `shop.X.0`, `shop.X.1` and so on.",
        {
            "driver": Key("`docker` runs containers, `process` runs programs of the host without one."),
            "image": Key(
                "The image that is run, as `name:tag` or `name@digest`.",
                '"nginx:1.27"', ONLY_CONTAINERS,
                more="images.md",
            ),
            "command": Key(
                "The arguments of the image's program, in place of its own.",
                '["nginx", "-g", "daemon off;"]',
                "The program and its arguments. A line for a shell is written as "
                '`["sh", "-c", "…"]`.',
            ),
            "entrypoint": Key(
                "The program in the container, in place of the image's own.", '["/usr/bin/tini", "--"]',
                ONLY_CONTAINERS,
            ),
            "env": Key(
                'Environment variables: text, `{ secret = "NAME" }`, or `{ service = "GROUP.PORT" }` '
                "for the address of a service.",
                '{ LOG_LEVEL = "info" }',
                "+Apart from them, the process has only PATH, HOME, LANG and what Cube sets.",
                more="network.md#addresses",
            ),
            "user": Key(
                "The user or `user:group` in the container, in place of the image's own.", '"101"',
                "An account of the host that `[drivers.process] users` allows. Without it, each task "
                "has an account of its own.",
                more="drivers.md#driversprocess-users",
            ),
            "working_dir": Key(
                "The directory in which the program starts, in place of the image's own.", '"/srv"',
                "A directory of the host that the task's user can enter. Without it, each task has "
                "one of its own.",
            ),
            "count": Key("Number of tasks."),
            "everywhere": Key(
                "`true` runs one task on every node that meets the constraints, in place of `count` "
                "tasks."
            ),
            "at_most_one": Key(
                "`true` never runs two tasks of the group at once, even if the network between nodes "
                "fails."
            ),
            "one_shot": Key(
                "`true` is for groups of a service that complete, such as a migration: groups that "
                "depend on it start after that."
            ),
            "depends_on": Key(
                'Groups that have to be healthy before this one starts: `"db"`, or `"JOB/GROUP"` '
                "of another job.",
                '["stock/api"]',
            ),
            "on_partition": Key(
                "What a node does with its task once it has lost contact with the leader: `keep` it "
                "running, or `stop` it after `lost_after`.",
                default="`keep`; `stop` with `at_most_one`",
            ),
            "lost_after": Key(
                "How long the node waits for the leader before it stops the task.", '"30s"',
                needs='on_partition = "stop"', default="`30s`",
            ),
            "stop_signal": Key(
                "The signal that asks the program to end. Without it, the image decides.", '"SIGTERM"',
                "The signal that asks all processes of the task to end.",
            ),
            "stop_timeout": Key("Time for the program to end after that signal. Then it is killed."),
            "shutdown_delay": Key(
                "For this long before the signal, clients are no longer sent to the task.", '"2s"',
                default="2s with ports, else 0",
            ),
            "ulimits": Key(
                "Limits of single processes, such as open files: a number, or `{ soft = …, hard = … "
                "}`; -1 is unlimited.",
                "{ nofile = 65536 }",
            ),
            "aliases": Key("More names by which other tasks reach the group.", '["database"]'),
            "networks": Key(
                "Groups that share one of these words reach each other, even of different jobs. "
                "Without it, all groups of the job do.",
                '["back"]', more="network.md",
            ),
            "ingress": Key(
                "Host names, each perhaps with a path, at which every node serves the group with "
                "HTTPS.",
                '["shop.example.com"]', more="network.md#sites",
            ),
        },
    ),
    "groups.X.resources": Section(
        "What each task may use. The scheduler places a task where `cpu`, `memory` and `disk` are "
        "free; only the others are limits.",
        {
            "cpu": Key("Cores reserved for the task. It may use more while they are idle."),
            "cpu_max": Key(
                "The most cores it may use. Without it there is no limit.",
                "1.0", "+Only where the agent is root."
            ),
            "memory": Key("Memory reserved for the task. It may use more.", more="drivers.md#memory"),
            "memory_max": Key(
                "The most memory it may use; beyond it, the kernel ends processes of the task. "
                "Without it there is no limit.",
                '"256MiB"', "+Only where the agent is root.",
            ),
            "disk": Key(
                "Disk space reserved for the task.",
                process="The most that its own directory may hold.",
            ),
            "pids": Key(
                "The most processes and threads.", process="+Only where the agent is root.",
            ),
        },
    ),
    "groups.X.ports.X": Section(
        "A port on which the program listens, by a name of your choice. `cube ps` shows where it "
        "answers; a task finds it in `CUBE_PORT_NAME` and `CUBE_ADDR_NAME`.",
        {
            "target": Key(
                "The port in the container.", "80",
                "Not needed: a process listens on the port in `CUBE_PORT_NAME`.",
            ),
            "publish": Key(
                "A port of every node that leads to healthy tasks on any node. Where nodes have no "
                "network between tasks, it is like `host`.",
                "8080", more="network.md#from-outside",
            ),
            "host": Key("A port of the node on which the task runs. 0: Cube chooses a free one."),
            "address": Key(
                "`127.0.0.1` or `::1` opens the host port for programs of that node only.",
                '"127.0.0.1"',
                ONLY_CONTAINERS,
            ),
            "protocol": Key("The port's protocol."),
        },
    ),
    "groups.X.mounts[]": Section(
        "Data and files for the task, one table for each. Processes see the files of the host, so "
        "they have only secrets and configs.",
        {
            "type": Key(
                "`volume` is kept by the node, `bind` is a directory of the host, `tmpfs` is memory, "
                "`secret` and `config` are single files.",
                '"volume"',
            ),
            "source": Key(
                "The name of the volume, secret or config; for `bind`, a path of the host.", '"data"',
            ),
            "target": Key(
                "The path in the container. Secrets and configs have one by default.", '"/data"',
                "The file's name in `$CUBE_SECRETS_DIR` or `$CUBE_CONFIGS_DIR`.",
            ),
            "read_only": Key(
                "`true` forbids the task to write there. Secrets and configs are always read-only.",
            ),
            "shared": Key("`true` keeps all tasks of the job that mount it on the node that has it."),
            "create": Key(
                "`bind`: `true` creates a missing directory, and keeps the task on that node.",
            ),
            "copy_to": Key(
                "`secret`, `config`: the `target` of a volume. The file is copied into that volume, where "
                "the task may change it, and is copied again when its value changes.", '""', default="none",
            ),
            "size": Key("`tmpfs`: its size. 0: as Docker Engine decides.", '"64MiB"'),
            "exec": Key("`tmpfs`: `true` allows programs in it to run."),
            "mode": Key(
                "`secret`, `config`: the file's permissions.", '"0400"', default="0400; configs: 0444"
            ),
            "uid": Key("`secret`, `config`: the file's owner. Without it, the task's user.", "101"),
            "gid": Key("`secret`, `config`: the file's group. Without it, the task's group.", "101"),
        },
    ),
    "groups.X.checks[]": Section(
        "Health checks, one table for each. A task is healthy while all of them pass: only then it "
        "gets requests, and a rollout continues. Without checks, the image's own one counts, or else "
        "that the task runs.",
        {
            "type": Key(
                "`http` sends a request, `tcp` opens a connection, `exec` runs a command in the task.",
                '"http"'
            ),
            "name": Key(
                "The check's name in messages.", '"ready"', default="its type"
            ),
            "port": Key(
                "`http`, `tcp`: the name of the port.", '"http"', default="the only one"
            ),
            "path": Key("`http`: the path of the request."),
            "command": Key("`exec`: the program and its arguments.", '["pg_isready", "-q"]'),
            "interval": Key("Time from one check to the next."),
            "timeout": Key("A check that takes longer has failed."),
            "start_period": Key("Failures do not count for this long after the start.", '"10s"'),
            "healthy_after": Key("So many passes in a row make a task healthy."),
            "unhealthy_after": Key("So many failures in a row make it unhealthy."),
            "on_failure": Key(
                "`restart` restarts an unhealthy task, `ignore` only sends it no more requests.",
            ),
        },
    ),
    "groups.X.restart": Section(
        "What happens on the same node when a task ends.",
        {
            "policy": Key(
                "When the task is started again: `always`, `on-failure` (it exited with another code than "
                "0) or `never`.",
                '"always"', default="`always`; `batch` and `cron`: `on-failure`",
            ),
            "attempts": Key("After so many restarts within `window` the task has failed."),
            "window": Key("The time in which restarts are counted."),
            "delay": Key("Pause before the first restart. It doubles with each one."),
            "max_delay": Key("The longest pause."),
        },
    ),
    "groups.X.reschedule": Section(
        "What happens when a task has failed on its node: another one takes its place, on another "
        "node if possible. Tasks of a lost node are always replaced, at once.",
        {
            "attempts": Key(
                "The most replacements in a row. 0: no limit.", default="0; `batch` and `cron`: 1"
            ),
            "delay": Key("Pause before the first replacement. It doubles with each one."),
            "max_delay": Key("The longest pause."),
        },
    ),
    "groups.X.update": Section(
        "How a new version replaces the running tasks. `cube run` and `cube deployment watch` show "
        "the progress.",
        {
            "parallelism": Key("So many tasks are replaced at a time."),
            "order": Key(
                "`stop-first` stops the old task before the new one starts, `start-first` when the "
                "new one is healthy."
            ),
            "min_healthy": Key(
                "A new task has to be healthy for this long before the next one is replaced.",
            ),
            "deadline": Key("The update has failed if no new task becomes healthy for this long."),
            "canaries": Key(
                "So many tasks are replaced first. The others wait until you promote the version."
            ),
            "on_failure": Key(
                "`rollback` returns to the last healthy version, `pause` leaves everything as it is.",
            ),
        },
    ),
    "groups.X.placement": Section(
        "On which nodes tasks may run. `cube why` shows which node does not suit, and why.",
        {
            "policy": Key(
                "Which node is preferred: the emptiest (`spread`), the fullest (`binpack`), that with "
                "the most free CPU (`greedy`), with the fewest tasks (`roundrobin`), or where CPU and "
                "memory stay in balance (`epvm`). Without it, the cluster's setting.",
                '"spread"',
            ),
            "spread_over": Key(
                "Tasks are distributed evenly over the values of these attributes, such as zones.",
                '["node.labels.zone"]',
            ),
            "max_per_node": Key("The most tasks of the group on one node. 0: no limit."),
            "constraints": Key(
                "Conditions that a node has to meet.",
                '[{ attribute = "node.labels.disk", operator = "==", value = "ssd" }]',
            ),
            "affinities": Key(
                "Conditions that a node should meet.",
                '[{ attribute = "node.labels.zone", value = "a", weight = 50 }]'
            ),
        },
    ),
    "groups.X.placement.affinities[]": Section(
        "Members of `constraints` and `affinities`.",
        {
            "attribute": Key(
                "`node.name`, `node.id`, `node.os`, `node.arch`, `node.labels.LABEL`, or "
                "`driver.docker.…`, as `cube node show` lists them.",
                '"node.labels.disk"',
            ),
            "operator": Key("How the node's value is compared. `matches` takes a regular expression."),
            "value": Key(
                "The value to compare with; a list for `in` and `not_in`, none for `exists`.", '"ssd"',
            ),
            "weight": Key("Affinities only: from -100 (avoid such nodes) to 100 (prefer them)."),
        },
    ),
    "groups.X.docker": DOCKER,
}  # fmt: skip
