"""Classify the errors that drivers report when starting a task, by cause and by remedy."""

PORT_TAKEN = "port_taken"
LOW_DISK = "low_disk"  # the node lacks the image, and the space to pull it
CONTAINER_HUNG = "container_hung"  # the engine responds, but not about this container

# Known transient errors. The start is retried indefinitely with backoff, and the error does not
# count as a task failure. All other errors do count. Otherwise, a task that can never start would
# be retried forever.
TRANSIENT = frozenset(
    {
        CONTAINER_HUNG,
        LOW_DISK,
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
        # the node also reports that the driver is missing, so no more tasks are placed on it
        "no_driver",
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

ENGINE_DOWN = "engine_down"
# Errors that show that the engine can neither start nor stop the task at present.
ENGINE_FAULTS = frozenset({ENGINE_DOWN, CONTAINER_HUNG, "disk_full", "engine_busy", "engine_error"})

VOLUME_MISSING = "volume_missing"
IMAGE_ABSENT = "image_absent"  # the node lacks the image, and may not pull it
IMAGE_PLATFORM = "image_platform"  # the image is for another architecture than the node

# Errors that are caused by the image and would occur on every node.
IMAGE_ERRORS = frozenset(
    {
        IMAGE_PLATFORM,
        "image_denied",
        "image_invalid",
        "image_missing",
        "login_invalid",
        "pull_failed",
        "pull_refused",
    }
)

# Errors that are specific to the node, so the task may succeed on another node.
NODE_ERRORS = frozenset(
    {
        IMAGE_ABSENT,
        IMAGE_PLATFORM,
        PORT_TAKEN,
        "device_missing",
        "engine_down",
        "init_missing",
        "mount_missing",
        "network_missing",
        "no_driver",
        "no_room_for_files",
        "not_allowed",
        "registry_off",
    }
)

# Maps each error code to the job file key that the user should check.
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
# errors whose message names the job file key at fault
BAD_OPTION = frozenset({"engine_refused", "bad_option"})

# Errors whose message already explains how to fix them.
SELF_EXPLANATORY = frozenset(
    {
        "registry_unreachable",
        "registry_off",
        "disk_full",
        "engine_down",
        "not_allowed",
        "init_missing",
        CONTAINER_HUNG,
        IMAGE_ABSENT,
        LOW_DISK,
        VOLUME_MISSING,
    }
)
