"""Why tasks are not started, by the codes of drivers (cube/adapters, cube/services): does it pass, and what
helps?"""

from __future__ import annotations

PORT_TAKEN = "port_taken"

# Known to pass by themselves: such a start is tried again without end, with growing pauses, and is no
# failure. What is not known to pass counts as one, or a task that nobody can start is tried for ever.
PASSING = frozenset(
    {
        PORT_TAKEN,
        "disk_full",
        "engine_busy",
        "engine_down",
        "engine_error",
        "files_not_written",
        "host_refused",
        "image_unavailable",
        "network_not_ready",
        "no_account",
        "no_directory",
        "no_driver",  # the node says so of itself as well, and gets no more tasks
        "out_of_processes",
        "partner_gone",
        "pull_failed",
        "pull_timeout",
        "registry_unreachable",
        "service_missing",
        "start_timeout",
        "still_running",
        "supervisor_busy",
        "too_many_streams",
    }
)

# Of an image that no node gets.
OF_IMAGE = frozenset(
    {
        "image_denied",
        "image_invalid",
        "image_missing",
        "image_platform",
        "login_invalid",
        "pull_failed",
        "pull_refused",
    }
)

# Of what a node lacks, and another one may have.
OF_NODE = frozenset(
    {
        PORT_TAKEN,
        "device_missing",
        "engine_down",
        "image_platform",
        "init_missing",
        "mount_missing",
        "network_missing",
        "no_driver",
        "not_allowed",
        "registry_off",
    }
)

# The key of the group to look at.
KEYS = {
    "command_missing": "command",
    "command_not_found": "command",
    "command_not_executable": "command",
    "argv_too_long": "command",
    "user_missing": "user",
    "user_unknown": "user",
    "user_not_allowed": "user",
    "working_dir_missing": "working_dir",
    "limits_not_set": "ulimits",
    "mount_missing": "mounts",
    "device_missing": "docker",
    "network_missing": "docker.network_mode",
}
BAD_OPTION = frozenset({"engine_refused", "bad_option"})  # the message says which key

# Their message says what to do.
TELLS_WHAT_TO_DO = frozenset(
    {
        "registry_unreachable",
        "registry_off",
        "disk_full",
        "engine_down",
        "not_allowed",
        "init_missing",
    }
)
