#!/bin/sh
# Cube as a single file: this script, followed by a gzipped tar of Python and Cube. The first run unpacks the
# archive into a directory named after its content. Later runs reuse that directory.
name=@NAME@ machine=@MACHINE@ lines=@LINES@ size=@SIZE@

# Drop relative entries from PATH, because the current directory may be an untrusted project.
rest=${PATH-}: absolute=
while [ -n "$rest" ]; do
  case $rest in /*) absolute=${absolute:+$absolute:}${rest%%:*} ;; esac
  rest=${rest#*:}
done
PATH=${absolute:-/bin:/usr/bin}

fail() {
  printf 'error: %s\n' "$1" >&2
  [ -z "$2" ] || printf '  why: %s\n' "$2" >&2
  printf '  try: %s\n' "$3" >&2
  exit 1
}

# Set `real` to directory $1 with symlinks resolved. Use only that path, because a symlink can be swapped.
resolve() {
  real=$(cd -P "$1" 2>/dev/null && pwd -P)
}

# Succeed if only root and this user can modify or replace directory $1.
# A path that contains a symlink fails, because symlinks have a world-writable mode.
is_safe() {
  case $1 in *'
'*) return 1 ;; esac # a newline in a name could forge a line of ls output
  way=$1
  set -- /
  while [ -n "$way" ]; do set -- "$@" "$way"; way=${way%/*}; done
  ls -ldn "$@" 2>/dev/null | {
    me=$(id -u) seen=0
    while read -r mode _ owner _; do
      case $owner in 0 | "$me") ;; *) exit 1 ;; esac
      case $mode in
        ????????w[tT]* | ?????w???[tT]*) ;; # sticky, like /tmp: users cannot rename each other's files
        ?????w* | ????????w*) exit 1 ;;
      esac
      seen=$((seen + 1))
    done
    [ $seen -eq $# ]
  }
}

# run BASE ARGUMENT...
run() {
  python=$1/$name/bin/cube-python
  shift
  if [ "${1-}" = agent ]; then
    for other in "${python%/*/*/*}"/*; do
      [ "$other" = "${python%/*/*}" ] || { "$python" -I -S -m unpacked tidy "${python%/*/*/*}" "$name"; break; }
    done
  fi
  case $0 in /*) CUBE_PROGRAM=$0 ;; *) CUBE_PROGRAM=$PWD/$0 ;; esac
  export CUBE_PROGRAM
  # Red Hat stores its certificates outside OpenSSL's default path.
  red_hat=/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem
  if [ -z "${SSL_CERT_FILE-}" ] && [ -e $red_hat ] && [ ! -e /etc/ssl/cert.pem ]; then
    export SSL_CERT_FILE=$red_hat
  fi
  unset PYTHONHOME PYTHONPATH # these are meant for another Python
  exec "$python" -I -S -m cube "$@"
}

# unpack BASE: set `why` to the error on failure
unpack() {
  new=$1/.new-$name.$$
  why=$(mkdir "$new" 2>&1) || return
  trap 'rm -rf "$new"' EXIT
  trap 'exit 129' HUP
  trap 'exit 130' INT
  trap 'exit 143' TERM
  why="other users can write to $1, or to a directory above it"
  is_safe "$1" &&
    why=$(tail -n +$lines "$0" | tar -xzf - -C "$new" 2>&1) &&
    why=$("$new/bin/cube-python" -IBS -X no_debug_ranges -m unpacked settle "$1" "$name" "$new" 2>&1) &&
    why="other users can write to $1/$name" && is_safe "$1/$name" && return
  rm -rf "$new"
  return 1
}

home=${XDG_CACHE_HOME:-${HOME:+$HOME/.cache}}
first=${CUBE_PROGRAMS:-/opt/cube} second=
case $first in /*) ;; *) first=$PWD/$first ;; esac
[ -n "${CUBE_PROGRAMS-}" ] || [ -z "$home" ] || second=$home/cube
for base in "$first" "$second"; do
  [ -n "$base" ] && resolve "$base" && [ -x "$real/$name/bin/cube-python" ] &&
    is_safe "$real/$name" && run "$real" "$@"
done

# QEMU_LD_PREFIX tells an emulator where to find the libraries of another architecture.
system=$(uname -sm 2>/dev/null)
case $system in
  "" | "Linux $machine") ;;
  Linux*) [ -n "${QEMU_LD_PREFIX-}" ] || fail "$0 is for $machine hosts" "this host is ${system#* }" \
    "cube host add HOST    on your laptop, to install the right file; scripts/build builds for x86_64 and aarch64" ;;
  *) fail "$0 is for Linux hosts" "this machine runs ${system%% *}" \
    "pipx install .    in a clone of Cube, to install the command on a laptop" ;;
esac
has=$(wc -c <"$0")
[ "$has" -eq $size ] || fail "$0 is incomplete" "it has $((has)) of $size bytes" "copy it again"
mask=$(umask)
umask 022
reasons=
for base in "$first" "$second"; do
  [ -n "$base" ] || continue
  if why=$({ mkdir -p "$base" && cd "$base"; } 2>&1) && resolve "$base" && unpack "$real"; then
    umask "$mask"
    run "$real" "$@"
  fi
  case $why in
    *"Wrote only"*) why="No space left on device" ;; # GNU tar's first message on a full disk
    *"cube-python: "*"ot found"*) why="this host has no glibc" ;; # the dynamic loader is missing
  esac
  reasons="$reasons${reasons:+
       }$base: $(printf '%s\n' "$why" | head -n 1)"
done
if command -v gzip >/dev/null && ! tail -n +$lines "$0" | gzip -t 2>/dev/null; then
  fail "$0 is damaged" "" "copy it again"
fi
fail "cube cannot unpack itself" "$reasons" "set CUBE_PROGRAMS to a directory that has 200 MB free and is not mounted noexec"
