"""The `cube completion` command, which prints shell completion scripts and supplies their candidates."""

import contextlib
import os
import re
import sys

import click

from cube.cli.context import WithExamples
from cube.cli.exits import USAGE, CommandError
from cube.cli.output import note

INSTALL = {
    "bash": "echo 'source <(cube completion bash)' >> ~/.bashrc",
    "zsh": "echo 'source <(cube completion zsh)' >> ~/.zshrc",
    "fish": "cube completion fish > ~/.config/fish/completions/cube.fish",
}

# Candidates come from the cluster and must never be evaluated, so avoid `compgen -W`, which
# evaluates them.
_BASH = r"""
_cube() {
  local kind="" line
  COMPREPLY=()
  while IFS= read -r line; do
    if [[ -z $kind ]]; then kind=$line; else COMPREPLY+=("$line"); fi
  done < <(printf '%s\n' "${COMP_LINE:0:COMP_POINT}" "$2" | "$1" completion --answer bash 2>/dev/null)
  case $kind in
    files) compopt -o default 2>/dev/null ;; # the bash of macOS has no compopt
    open) compopt -o nospace 2>/dev/null ;;
  esac
}
complete -F _cube cube
"""

_ZSH = r"""
_cube() {
  local kind="" value text
  local -a values shown
  while IFS=$'\t' read -r value text; do
    if [[ -z $kind ]]; then
      kind=$value
    else
      values+=("$value")
      shown+=("$value${text:+  -- $text}")
    fi
  done < <(
    printf '%s\n' "${(@Q)words[2,CURRENT-1]}" "${(Q)PREFIX}" |
      "${words[1]}" completion --answer zsh 2>/dev/null
  )
  case $kind in
    files) _files ;;
    open) compadd -S '' -l -d shown -a values ;;
    *) compadd -l -d shown -a values ;;
  esac
}
if [[ ${funcstack[1]} == _cube ]]; then
  _cube "$@"
else
  (( $+functions[compdef] )) || { autoload -Uz compinit && compinit }
  compdef _cube cube
fi
"""

_FISH = r"""
function __cube_complete
    set -l words (commandline -opc)
    set -l current (commandline -ct)
    set -l answer (
        printf '%s\n' $words[2..] "$current" | command cube completion --answer fish 2>/dev/null
    )
    if test "$answer[1]" = files
        __fish_complete_path "$current"
    else
        printf '%s\n' $answer[2..]
    end
end
complete -c cube -f -a '(__cube_complete)'
"""

_SCRIPTS = {"bash": _BASH, "zsh": _ZSH, "fish": _FISH}
_SHELLS = tuple(INSTALL)
# Characters that have a special meaning in bash.
_SPECIAL = re.compile(r"([^\w@%+=:,./-])")


@click.command("completion", cls=WithExamples)
@click.argument("shell", required=False, metavar="bash|zsh|fish")
@click.option("--answer", "is_question", is_flag=True, hidden=True)
def completion(shell: str | None, is_question: bool) -> None:
    """Print a shell completion script for commands and the names of jobs, tasks and more."""
    shell = shell or os.path.basename(os.environ.get("SHELL", ""))
    if shell not in _SHELLS:
        what = f"unknown shell: {shell}" if shell else "no shell specified"
        hint = "\n".join(f"cube completion {name}" for name in _SHELLS)
        raise CommandError(USAGE, what, hint=hint)
    if is_question:
        _answer(shell)
    click.echo(script(shell))
    if sys.stdout.isatty():
        note(f"\nto install: {INSTALL[shell]}")


def _answer(shell: str) -> None:
    """Print the completion type and the candidates, one per line, and exit the process.

    Errors are suppressed because the output goes to a shell prompt. The process exits immediately
    because a thread may still be waiting for the cluster.
    """
    with contextlib.suppress(Exception):
        from cube.cli.commands.completion_candidates import answer

        *words, word = sys.stdin.read().removesuffix("\n").split("\n")
        if shell == "bash":
            (line,) = words
            part = word
            words, word, quote = split(line)
            candidates = answer(words[1:], word)
            values = _for_bash(
                [value for value, _ in candidates.found], len(word) - len(part), quote
            )
            lines = [candidates.kind, *values]
        else:
            candidates = answer(words, word)
            lines = [candidates.kind, *(f"{value}\t{text}" for value, text in candidates.found)]
        sys.stdout.write("".join(f"{line}\n" for line in lines))
        sys.stdout.flush()
    os._exit(0)


def split(line: str) -> tuple[list[str], str, str]:
    """Split a partly typed line into its complete words, the current word and any open quote."""
    words = []
    word = ""
    quote = ""
    is_begun = False
    letters = iter(line)
    for letter in letters:
        if letter == quote:
            quote = ""
        elif quote == "'":
            word += letter
        elif letter == "\\":
            word = word + next(letters, "")
            is_begun = True
        elif quote:
            word += letter
        elif letter in "'\"":
            quote = letter
            is_begun = True
        elif letter.isspace():
            if is_begun:
                words.append(word)
            word = ""
            is_begun = False
        else:
            word = word + letter
            is_begun = True
    return words, word, quote


def _for_bash(values: list[str], cut: int, quote: str) -> list[str]:
    """Trim the first `cut` characters from each candidate, and escape the rest for bash.

    bash treats `=` and `:` as word breaks and replaces only the text after them. It inserts
    candidates verbatim.
    """
    if quote:
        return [value[cut:] for value in values if not _SPECIAL.search(value)]
    return [_SPECIAL.sub(r"\\\1", value[cut:]) for value in values]


def script(shell: str) -> str:
    """Return the shell's completion script, starting with a comment that explains how to install it."""
    head = "#compdef cube\n" if shell == "zsh" else ""
    return f"{head}# To install: {INSTALL[shell]}{_SCRIPTS[shell].rstrip()}"
