"""Find the words that a user of Docker Compose should not need to learn."""

import re

_JARGON = re.compile(r"(?im)^.*\b(?:raft|quorum|lease|slot|group|WAL)s?\b.*$")


def jargon_in(*texts: str) -> list[str]:
    """Return the lines that contain such a word."""
    return _JARGON.findall("\n".join(texts))
