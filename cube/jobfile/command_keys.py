"""The value types that describe a command, and the job file keys of hooks. See keys.py."""

import re

from cube.jobfile.section import REQUIRED, Key, Section
from cube.jobfile.values import TEXT_MAPPING, Boolean, Text, Texts
from cube.model.job import ARGV_BYTES_MAX, ARGV_MAX, Hook

ARGV_ACCEPTED = 'write the command as a list: ["python3", "-m", "http.server"]'
ABSOLUTE_PATH = Text(re.compile(r"/.*"), "write an absolute path such as /data")
ARGV = Texts(ARGV_MAX, accepted=ARGV_ACCEPTED, lines=True, bytes_max=ARGV_BYTES_MAX)
_USER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,62}\$?(:[A-Za-z0-9_][A-Za-z0-9_.-]{0,62})?")
USER = Text(_USER, "use a user name, a user ID, or user:group")


def _hook_section(intro: str) -> Section:
    return Section(
        Key(
            "command",
            type=ARGV,
            help="The program and its arguments.",
            example='["touch", "/tmp/hook"]',
            default_note=REQUIRED,
        ),
        Key(
            "user",
            type=USER,
            nullable=True,
            help="The user or `user:group`. Defaults to the container's user.",
            example='"root"',
        ),
        Key(
            "privileged",
            type=Boolean(),
            help="`true` gives the command all capabilities (**allow** `privileged`).",
        ),
        Key(
            "working_dir",
            type=ABSOLUTE_PATH,
            nullable=True,
            help="The command's working directory. Defaults to the container's.",
            example='"/srv"',
        ),
        Key(
            "env",
            type=TEXT_MAPPING,
            help="Environment variables, in addition to the container's.",
            example='{ LOG_LEVEL = "debug" }',
        ),
        defaults=Hook(),
        intro=intro,
    )


POST_START = _hook_section(
    "Commands that run in the container, in order, each time it starts. The task is not healthy "
    "until they have finished. If one fails, or if they take longer than `update.deadline` in "
    "total, the container is stopped and the restart policy applies. Restarting the agent does "
    "not run them again, but it restarts a task that has not become healthy yet."
)
PRE_STOP = _hook_section(
    "Commands that run in the container, in order, before the stop signal is sent. They get the "
    "first half of `stop_timeout`, and the program gets the second half. If one fails, the agent "
    "logs the failure, skips the rest and stops the task anyway. They can run again if the agent "
    "restarts during the stop."
)
