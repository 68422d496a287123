"""Substitute `$VAR` and `${VAR:-default}` in values, as specified in 12-interpolation.md.

Keys are left unchanged. `$$` is a literal dollar sign, and so is a `$` that is not followed by a
name.
"""

import re
from collections.abc import Callable, Mapping

from cube.model.parsing.tree_reader import Errors, join, shown
from cube.model.security.redaction import HIDDEN

NESTED_MAX = 8  # maximum nesting depth, as in ${A:-${B:-…}}
# Length limit for a value that contains variables. It is needed because each nesting level rescans
# the value.
VALUE_CHARS_MAX = 64 * 1024
# Limit on the total size of a file's interpolated values, because a long variable may be used many
# times.
CHARS_MAX = 4 << 20

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_BRACES = re.compile(r"\{.?|[}\n]", re.DOTALL)
_OPERATORS = (":-", ":?", ":+", "-", "?", "+")


class _InterpolationError(Exception):
    """The error raised when a value cannot be interpolated.

    It is raised at most once per value.
    """

    def __init__(self, problem: str, hint: str = "") -> None:
        super().__init__(problem)
        self.problem = problem
        self.hint = hint


class VariableUses:
    """The variables that a project's files use. See Composed.assumed and Composed.checkout."""

    def __init__(self) -> None:
        self.assumed: dict[str, str] = {}
        self.with_value: set[str] = set()
        self.unset: set[str] = set()  # those that nothing replaces

    def passed(self, name: str, value: str | None, effect: str = "") -> None:
        """Record a use without a default. If `value` is None, `effect` says what happens instead."""
        if value is None:
            self.unset.add(name)
            if effect:
                self.assumed.setdefault(name, effect)
        elif value:
            self.with_value.add(name)


class Interpolation:
    """The variable substitution for one file.

    `variables` is None if there is no environment, as in the API. Unset variables expand to an
    empty string. `unset` maps each unset variable to the paths of the values that use it.
    `filled` maps each result that contains the values of variables to those variables. If the texts
    are secret, no message quotes them.
    """

    def __init__(
        self,
        errors: Errors,
        variables: Mapping[str, str] | None,
        uses: VariableUses | None = None,
        *,
        is_secret: bool = False,
    ) -> None:
        self._errors = errors
        self._is_secret = is_secret
        self._uses = uses or VariableUses()
        self._variables = variables
        self._chars = 0
        self.unset: dict[str, list[str]] = {}
        self.filled: dict[str, dict[str, str]] = {}
        self._used: dict[str, str] = {}  # the variables in the current text

    def tree(self, path: str, value: object) -> object:
        """Return a copy of the tree with all strings interpolated.

        The recursion is bounded, because the `yamltext` module limits the depth of the tree.
        """
        if isinstance(value, dict):
            return {key: self.tree(join(path, key), inner) for key, inner in value.items()}
        if isinstance(value, list):
            return [self.tree(f"{path}[{index}]", inner) for index, inner in enumerate(value)]
        if isinstance(value, str) and "$" in value:
            return self.text(path, value)
        return value

    def text(self, path: str, text: str) -> str:
        """Return the interpolated text. On failure, record an error and return the original text."""
        self._used = {}
        try:
            if len(text) > VALUE_CHARS_MAX:
                raise _InterpolationError(
                    f"is {len(text)} characters long; the limit is {VALUE_CHARS_MAX}"
                )
            result = self._substitute(path, text, 0)
        except _InterpolationError as bad:
            self._errors.add(path, bad.problem, bad.hint)
            return text
        self._chars += len(result)
        if self._chars > CHARS_MAX:
            self._errors.add(
                path, "the values in this file are too long after variable substitution"
            )
            return ""
        if self._used:
            self.filled.setdefault(result, {}).update(self._used)
        return result

    def note_unset(self, note: Callable[[str, str], None]) -> None:
        """Call `note` with a location and the name of each variable that was not set."""
        for name, paths in self.unset.items():
            more = f" and {len(paths) - 1} more" if len(paths) > 1 else ""
            note(f"{paths[0]}{more}", name)

    def _shown(self, text: str) -> str:
        return "the value" if self._is_secret else shown(text)

    def _substitute(self, path: str, text: str, depth: int) -> str:
        if depth > NESTED_MAX:
            raise _InterpolationError(f"has defaults nested more than {NESTED_MAX} levels deep")
        parts: list[str] = []
        position = chars = 0
        while (dollar := text.find("$", position)) >= 0:
            parts.append(text[position:dollar])
            part, position = self._variable(path, text, dollar + 1, depth)
            parts.append(part)
            chars += len(part)
            # check early, because a short text could expand enough to exhaust memory
            if chars > CHARS_MAX:
                raise _InterpolationError("is too long after variable substitution")
        parts.append(text[position:])
        return "".join(parts)

    def _variable(self, path: str, text: str, start: int, depth: int) -> tuple[str, int]:
        """Expand the variable whose `$` precedes `start`. Return its value and its end position."""
        if text.startswith("$", start):
            return "$", start + 1
        braced = text.startswith("{", start)
        name = _NAME.match(text, start + braced)
        if name is None and not braced:
            # Keep a lone `$`, as Docker Compose does. Password hashes often contain dollar signs.
            return "$", start
        if name is None:
            raise _InterpolationError(
                f"{self._shown(text)} has no variable name after ${{",
                "use $$ for a literal dollar sign",
            )
        if not braced:
            is_unset = self._variables is not None and name[0] not in self._variables
            follows_word = text[: start - 1][-1:].isalnum()
            # The $ is then probably a part of a password, and so is the name.
            if self._is_secret and is_unset and (follows_word or not name[0].isupper()):
                self.unset.setdefault(HIDDEN, []).append(path)
                return "", name.end()
            return self._value(path, name[0]), name.end()
        end = _closing_brace(text, start)
        if end < 0:
            raise _InterpolationError(f"{self._shown(text)} is missing a closing }}")
        rest = text[name.end() : end]
        if not rest:
            return self._value(path, name[0]), end + 1
        operator = next((candidate for candidate in _OPERATORS if rest.startswith(candidate)), "")
        if not operator:
            raise _InterpolationError(
                f"{self._shown('${' + name[0] + rest + '}')} is not a valid variable reference",
                "accepted: ${VAR} ${VAR:-default} ${VAR-default} ${VAR:?error} ${VAR?error} "
                "${VAR:+other} ${VAR+other}",
            )
        result = self._apply_operator(path, name[0], operator, rest[len(operator) :], depth)
        value = (self._variables or {}).get(name[0])
        if value is not None or not result:
            self._uses.passed(name[0], value)
        return result, end + 1

    def _apply_operator(self, path: str, name: str, operator: str, operand: str, depth: int) -> str:
        value = (self._variables or {}).get(name)
        is_set = value is not None and not (operator.startswith(":") and value == "")
        if value is None or (not is_set and operator == ":-" and operand):
            self._uses.assumed.setdefault(name, f"{path} uses the file's default")
        match operator[-1]:
            case "-":
                if is_set:
                    return self._use(name, str(value))
                return self._substitute(path, operand, depth + 1)
            case "+":
                return self._substitute(path, operand, depth + 1) if is_set else ""
            case _:
                if is_set:
                    return self._use(name, str(value))
                message = self._substitute(path, operand, depth + 1) or "a value is required"
                raise _InterpolationError(
                    f"{name} is not set: {message[:200]}", f"set {name}, or add it to .env"
                )

    def _value(self, path: str, name: str) -> str:
        if self._variables is None:
            raise _InterpolationError(
                f"{name} is not set: no variables were sent to the API",
                "send the variables with the file, or deploy with `cube run FILE`",
            )
        if name not in self._variables:
            self.unset.setdefault(name, []).append(path)
        self._uses.passed(name, self._variables.get(name), f"an empty string is used in {path}")
        return self._use(name, self._variables.get(name, ""))

    def _use(self, name: str, value: str) -> str:
        if value:
            self._used[name] = value
        return value


def _closing_brace(text: str, start: int) -> int:
    """Return the position of the `}` that closes the `{` at `start`, or -1 if there is none.

    As in Docker Compose, an expression ends on its own line, and plain braces nest. The character
    after a `{` is never a brace. If the braces do not balance, the line's last `}` closes them all.
    """
    depth = 0
    last = -1
    for found in _BRACES.finditer(text, start):
        if found[0].endswith("}"):
            last = found.end() - 1
        if found[0].endswith("\n"):
            break
        depth += 1 if found[0].startswith("{") else -1
        if depth == 0:
            break
    return last
