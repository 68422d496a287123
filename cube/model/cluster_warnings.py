"""Warnings about the cluster itself, which are put into words where they are detected."""

import enum

import msgspec


class Topic(enum.StrEnum):
    """The subject of a warning. All warnings on a topic are announced as one problem."""

    LOG = "log"
    VOTERS = "voters"
    MASS_FAILURE = "mass_failure"
    RESTARTS = "restarts"
    STATE_COPIES = "state_copies"
    LOST_VOLUMES = "lost_volumes"
    EMPTIED_VOLUMES = "emptied_volumes"
    VOLUME_BACKUPS = "volume_backups"
    NETWORK = "network"
    CA_ROTATION = "ca_rotation"
    JOIN_TOKENS = "join_tokens"
    ENROLMENTS = "enrolments"
    CLOCKS = "clocks"
    RELEASES = "releases"
    AGENTS = "agents"
    CLUSTER_BACKUPS = "cluster_backups"
    HISTORY = "history"
    NOTIFICATIONS = "notifications"


class WarningText(msgspec.Struct, frozen=True, order=True):
    """The summary of a problem, with its consequences or its remedy."""

    summary: str
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.summary}; {self.detail}" if self.detail else self.summary
