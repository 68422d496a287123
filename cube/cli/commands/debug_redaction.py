"""Remove values that may be secrets from a bug report.

Only the parts of a job spec that are known to be harmless are kept, so a new key stays hidden until
it has been reviewed. Values hidden in a spec are also removed from all other text, because programs
print their own arguments and error messages quote them.
"""

import json
import re

from cube.model.quotations import quotation_pattern
from cube.model.security.redaction import HIDDEN as HIDDEN

# Spec keys whose string values are kept, because they hold only names, kinds and policies.
_SAFE_KEYS = frozenset(
    (
        "name",
        "type",
        "schedule",
        "timezone",
        "overlap",
        "driver",
        "image",
        "user",
        "working_dir",
        "stop_signal",
        "depends_on",
        "depends_on_started",
        "depends_on_restart",
        "on_partition",
        "endpoint_mode",
        "protocol",
        "address",
        "source",
        "target",
        "mode",
        "port",
        "policy",
        "order",
        "on_failure",
        "spread_over",
        "attribute",
        "operator",
        "value",
        "network_mode",
        "cap_add",
        "cap_drop",
        "devices",
        "gpus",
        "security_opt",
        "dns",
        "pull",
        "registry_secret",
        "pid",
        "ipc",
        "aliases",
        "networks",
        "ingress",
        "backup",
    )
)
# Keys nested under these spec keys are user-defined, even if they look like known keys.
_FREE_FORM_KEYS = frozenset(("meta", "labels", "sysctls", "command", "entrypoint", "healthcheck"))
# These spec keys map names to tables. A name, such as that of a group called `env`, is not a spec key.
_NAMED_TABLE_KEYS = frozenset(("groups", "ports", "volumes", "ulimits"))
_PATTERNS = tuple(
    (re.compile(pattern), instead)
    for pattern, instead in (
        (r"\b(cube_[0-9a-f]{8})_[0-9a-f]{64}", rf"\1_{HIDDEN}"),
        (r"\bCUBE-1-[0-9a-f]{64}-[0-9a-f]{32}", f"CUBE-1-{HIDDEN}"),
        (r"(?i)\b(bearer|basic) [\w.~+/=-]{6,}", rf"\1 {HIDDEN}"),
        (r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(-----END [A-Z ]*PRIVATE KEY-----|$)", HIDDEN),
        (r"(://[^/@\s:\"]*):[^/@\s\"]+@", rf"\1:{HIDDEN}@"),
        (r"\beyJ[\w-]+\.[\w-]+\.[\w-]+", HIDDEN),  # a JSON Web Token
        # Matches the arguments of `cube exec` in a node's log. They are redacted because no pattern
        # can detect a secret in a command such as `mysql -pSECRET`.
        (r"(?m)\bargv=(['\"])(?:\\.|(?!\1).)*(?:\1|$)", f"argv={HIDDEN}"),
        (
            r"(?i)((?:passw(?:or)?d|pwd|secret|token|(?:api|access|account|host|private|\bst)_?key|_sas|credentials?)=)[^\s\"&,;\\]+",
            rf"\1{HIDDEN}",
        ),
    )
)
# A quotation may be truncated inside another message, so everything after its start is hidden.
_QUOTE = quotation_pattern()
_QUOTED_IN_MESSAGE, _QUOTED_IN_LOG = re.compile(_QUOTE + ".*", re.DOTALL), re.compile(_QUOTE + ".*")
# Redacted values shorter than this are not removed from other text, because strings such as `sh`
# and `-c` appear everywhere.
SECRET_CHARS_MIN = 6
# Plain words, numbers and paths reveal nothing by themselves, and redacting them would erase much
# of a log.
_HARMLESS = re.compile(r"[a-z]{1,11}|[\d.:]+|(/[\w.-]{1,24})+/?")


def without_output(tree: object) -> object:
    """Return a copy of a JSON value with all task output removed."""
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
    """Return an agent's log with all task output removed."""
    return _QUOTED_IN_LOG.sub(rf"\1{HIDDEN}", text)


class Redactor:
    """A filter that hides possible secrets in job specs and in text.

    Pass all specs to `spec` before the first call to `text`.
    """

    def __init__(self) -> None:
        self._hidden: set[str] = set()

    def spec(self, tree: object, key: str = "", *, is_free: bool = False) -> object:
        """Return a copy of a job spec in which strings that may be secrets are redacted.

        Keys and numbers are kept.
        """
        match tree:
            case dict() if key in _NAMED_TABLE_KEYS and not is_free:
                return {name: self.spec(child) for name, child in tree.items()}
            case dict():
                if key == "env" and not is_free:
                    # A variable that refers to a secret or a service contains no value to hide.
                    return {
                        name: value if isinstance(value, dict) else self._hide(value)
                        for name, value in tree.items()
                    }
                free = is_free or key in _FREE_FORM_KEYS
                return {name: self.spec(child, name, is_free=free) for name, child in tree.items()}
            case list():
                return [
                    self.spec(child, key, is_free=is_free or key in _FREE_FORM_KEYS)
                    for child in tree
                ]
            case str() if key == "path" and not is_free:
                path, separator, query = tree.partition("?")
                return path + (f"?{self._hide(query)}" if separator else "")
            case str() if is_free or key not in _SAFE_KEYS:
                return self._hide(tree)
            case _:
                return tree

    def _hide(self, value: object) -> str:
        text = str(value)
        if len(text) >= SECRET_CHARS_MIN and not _HARMLESS.fullmatch(text):
            self._hidden |= {
                text,
                json.dumps(text)[1:-1],
                json.dumps(text, ensure_ascii=False)[1:-1],
            }
        return HIDDEN

    def text(self, text: str) -> str:
        """Return `text` with likely secrets redacted, including every value that was hidden in a spec."""
        for pattern, replacement in _PATTERNS:
            text = pattern.sub(replacement, text)
        for value in sorted(self._hidden, key=len, reverse=True):
            text = text.replace(value, HIDDEN)
        return text
