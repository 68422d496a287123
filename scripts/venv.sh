# Sourced by the other scripts. Sets $ROOT to the checkout and $BIN to the virtual environment's bin
# directory. `install [EXTRA]` installs Cube and its extras from pyproject.toml.
set -euo pipefail
export PATH # under `env -i`, bash does not export its default, but Python needs it to find itself
unset PYTHONDONTWRITEBYTECODE # libraries are compiled on first use, which halves the installation
ROOT=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
VENV=${CUBE_VENV:-$ROOT/.venv}
BIN=$VENV/bin

lack() {
  printf 'error: %s\n  try: %s\n' "$1" "$2" >&2
  exit 1
}

# Print the real path of a suitable Python. If $PYTHON is set, consider only that one.
find_python() {
  local candidate version
  version=$(cat "$ROOT/.python-version")
  for candidate in ${PYTHON:-python3 python$version}; do
    if "$candidate" -c "import sys; sys.exit(sys.version_info < (${version/./, }))" 2>/dev/null; then
      "$candidate" -c 'import os, sys; print(os.path.realpath(sys.executable))'
      return
    fi
  done
  lack "Cube needs Python $version or newer${PYTHON:+ (tried $PYTHON)}" \
    "uv python install $version    see https://docs.astral.sh/uv/"
}

# Succeed if the virtual environment is complete, works, is new enough, and uses $PYTHON if that is set.
is_made() {
  local which='import os, sys; print(sys.version, os.path.realpath(sys.base_prefix))' made
  [ -x "$BIN/pip" ] && [ ! -e "$VENV/.interrupted" ] || return
  (PYTHON=$BIN/python find_python) >/dev/null 2>&1 || return
  made=$("$BIN/python" -c "$which" 2>/dev/null) || return
  [ -z "${PYTHON:-}" ] || [ "$made" = "$("$PYTHON" -c "$which" 2>/dev/null)" ]
}

# install [EXTRA]: install the requirements of pyproject.toml, unless they are up to date.
install() {
  local extra=${1:-} target stamp
  if ! is_made; then
    local python scratch
    python=$(find_python)
    if [ -n "$(ls -A "$VENV" 2>/dev/null)" ] && [ ! -f "$VENV/pyvenv.cfg" ] && [ -n "${CUBE_VENV:-}" ]; then
      lack "$VENV is not empty and is not a virtual environment" "set CUBE_VENV to a new directory"
    fi
    echo "Creating a virtual environment in $VENV …" >&2
    scratch=$(mktemp -d)
    trap 'rm -rf "$VENV" "$scratch"; exit 130' INT TERM HUP
    TMPDIR=$scratch "$python" -m venv --clear "$VENV" >&2 || {
      rm -rf "$VENV" "$scratch"
      lack "$python cannot create virtual environments" "install its venv module, or set PYTHON to another Python"
    }
    rm -rf "$scratch"
  fi
  stamp=$VENV/.installed-${extra:-base}
  target=$(cat "$ROOT/pyproject.toml" "$ROOT/scripts/constraints.txt" | sha256sum)
  if [ -f "$stamp" ] && [ "$(cat "$stamp")" = "$target" ]; then
    return
  fi
  echo "Installing Cube and its dependencies, which takes up to a minute …" >&2
  # An interrupted pip may leave half a package that counts as installed, so start over next time.
  trap 'touch "$VENV/.interrupted"; exit 130' INT TERM HUP
  "$BIN/python" -m pip install -qq --no-compile --disable-pip-version-check \
    --constraint "$ROOT/scripts/constraints.txt" --editable "$ROOT[agent${extra:+,$extra}]" ||
    lack "the packages could not be installed" "read pip's message above; it needs the network, gcc and Python's headers"
  trap - INT TERM HUP
  printf '%s\n' "$target" >"$stamp"
}
