"""The phrases after which a message quotes a task's output, which may contain secrets.

A bug report hides whatever follows one of them, so every such message must begin with one.
"""

import re

AFTER_CHECK = "check {name}: "
AFTER_EXIT_CODE = "exit code {code}: "
AFTER_HOOK = "exited with code {code}: "
AFTER_SHELL_CODE = "exited with code {code} ("
AFTER_SIGNAL = "killed by signal {code} ("


def quotation_pattern() -> str:
    """Return a regular expression that captures any of the phrases, without a final parenthesis."""
    phrases = (AFTER_CHECK, AFTER_EXIT_CODE, AFTER_HOOK, AFTER_SHELL_CODE, AFTER_SIGNAL)
    pattern = "|".join(map(re.escape, phrases))
    for field, instead in ("{name}", r"[^\n]+?"), ("{code}", r"-?\d+"), ("(", r"(?=\()"):
        pattern = pattern.replace(re.escape(field), instead)
    return rf"\b({pattern})"


def with_output(phrase: str, code: int, output: str) -> str:
    """Return the phrase, followed by the output if there is any."""
    start = phrase.format(code=code)
    return start + output if output else start.removesuffix(": ")
