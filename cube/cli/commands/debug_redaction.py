"""What leaves a bug report before anybody sees it: values that may be secrets.

Of a job's spec only what is known to be harmless stays, so a key that is new is hidden until somebody has
thought about it. What was hidden there is then looked for in all other texts, too: programs print their
own arguments, and errors quote them.
"""

from __future__ import annotations

import json
import re

from cube.model.security.redaction import HIDDEN as HIDDEN

# Keys of a spec whose texts stay: names, kinds and policies.
_SHOWN = frozenset((
    "name", "type", "schedule", "timezone", "overlap", "driver", "image", "user", "working_dir",
    "stop_signal", "depends_on", "on_partition", "protocol", "address", "source", "target",
    "mode", "port", "policy", "order", "on_failure", "spread_over", "attribute", "operator",
    "value", "network_mode", "cap_add", "cap_drop", "devices", "gpus", "security_opt", "dns",
    "pull", "registry_secret", "pid", "ipc", "aliases", "networks", "ingress",
))  # fmt: skip
# Below these, keys are the user's words, whatever they look like.
_FREE = frozenset(("meta", "labels", "sysctls", "command", "entrypoint", "healthcheck"))
_PATTERNS = tuple(
    (re.compile(pattern), instead)
    for pattern, instead in (
        (r"\b(cube_[0-9a-f]{8})_[0-9a-f]{64}", rf"\1_{HIDDEN}"),
        (r"\bCUBE-1-[0-9a-f]{64}-[0-9a-f]{32}", f"CUBE-1-{HIDDEN}"),
        (r"(?i)\b(bearer|basic) [\w.~+/=-]{6,}", rf"\1 {HIDDEN}"),
        (r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|$)", HIDDEN),
        (r"(://[^/@\s:\"]*):[^/@\s\"]+@", rf"\1:{HIDDEN}@"),
        (r"\beyJ[\w-]+\.[\w-]+\.[\w-]+", HIDDEN),  # a JSON Web Token
        # Of `cube exec`, in a node's log: `mysql -pSECRET` looks like anything.
        (r"(?m)\bargv=(['\"])(?:\\.|(?!\1).)*(?:\1|$)", f"argv={HIDDEN}"),
        (
            r"(?i)((?:passw(?:or)?d|pwd|secret|token|api_?key|credentials?)=)[^\s\"&,;\\]+",
            rf"\1{HIDDEN}",
        ),
    )
)
# Where a message quotes a task: after the name of a check, and after an exit code. Other messages quote
# such messages, and may cut them, so everything up to the end is hidden.
_QUOTE = (
    r"(\bcheck [^\s:]+: |\bexit code -?\d+: |(?:exited with code|killed by signal) \d+ (?=\()"
    r"|\[FATAL tini[^\]]*\] )"
)
_QUOTED_IN_MESSAGE, _QUOTED_IN_LOG = re.compile(_QUOTE + ".*", re.DOTALL), re.compile(_QUOTE + ".*")
CHARS_MIN = 6  # of a hidden value that is looked for elsewhere: `sh` and `-c` are everywhere
# Words, numbers and paths, which say nothing alone, and would take half of a log with them.
_HARMLESS = re.compile(r"[a-z]{1,11}|[\d.:]+|(/[\w.-]{1,24})+/?")


def without_output(tree: object) -> object:
    """Return a JSON value without the text that tasks printed."""
    match tree:
        case dict():
            return {key: without_output(value) for key, value in tree.items()}
        case list():
            return [without_output(value) for value in tree]
        case str():
            return _QUOTED_IN_MESSAGE.sub(rf"\1{HIDDEN}", tree)
        case _:
            return tree


def log_without_output(text: str) -> str:
    """Return an agent's log without the text that tasks printed."""
    return _QUOTED_IN_LOG.sub(rf"\1{HIDDEN}", text)


class Redactor:
    """Has to see all specs before the first text."""

    def __init__(self) -> None:
        self._hidden: set[str] = set()

    def spec(self, tree: object, key: str = "", *, is_free: bool = False) -> object:
        """The tree with its keys and numbers, and without texts that may be secrets."""
        match tree:
            case dict():
                if key == "env" and not is_free:
                    # A variable that names a secret or a service has no value of its own.
                    return {
                        name: value if isinstance(value, dict) else self._hide(value)
                        for name, value in tree.items()
                    }
                free = is_free or key in _FREE
                return {name: self.spec(one, name, is_free=free) for name, one in tree.items()}
            case list():
                return [self.spec(one, key, is_free=is_free or key in _FREE) for one in tree]
            case str() if key == "path" and not is_free:
                path, mark, query = tree.partition("?")
                return path + (f"?{self._hide(query)}" if mark else "")
            case str() if is_free or key not in _SHOWN:
                return self._hide(tree)
            case _:
                return tree

    def _hide(self, value: object) -> str:
        text = str(value)
        if len(text) >= CHARS_MIN and not _HARMLESS.fullmatch(text):
            self._hidden |= {
                text,
                json.dumps(text)[1:-1],
                json.dumps(text, ensure_ascii=False)[1:-1],
            }
        return HIDDEN

    def text(self, text: str) -> str:
        """Without what looks like a secret, and without what was hidden in a spec."""
        for pattern, instead in _PATTERNS:
            text = pattern.sub(instead, text)
        for value in sorted(self._hidden, key=len, reverse=True):
            text = text.replace(value, HIDDEN)
        return text
