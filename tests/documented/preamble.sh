# Read before the commands of a page. Its script has them at the lines at which the page has them, so LINENO
# is the page's. Each that fails is told on descriptor 3 (line, exit code, how much was printed until then), and
# the next one is tried.
trap 'printf "%s %s %s\n" "$LINENO" "$?" "$(wc -c <"$out")" >&3' ERR

# What changes the machine that runs the tests, or another one.
not_here() {
  echo "$* changes a host: write <!-- not run: REASON --> above the block" >&2
  return 1
}
for name in sudo ssh scp systemctl journalctl apt-get apt dnf kill pkill mount scripts/dev scripts/test scripts/build; do
  eval "$name() { not_here $name \"\$@\"; }"
done

# The command line, for who does not wait: rollouts are watched until their tasks serve, not for `min_healthy`
# longer, and what follows for ever is ended. Where the page shows the output ($shown), all of it is awaited.
cube() {
  local code=0 detach=() follows= before=
  case "$*" in agent* | dev* | "cluster recover"* | *restore*) not_here "cube $*"; return ;; esac
  case "$1 $shown" in
  "run " | "update " | "scale " | "restart " | "rollback " | "start ") detach=(--detach) before=$(unsettled) ;;
  task*) before=$(unsettled) ;;
  logs* | events* | deployment*) case " $* " in *" -f "* | *" --follow "* | *" watch "*) follows=1 ;; esac ;;
  esac
  case " $* " in *" --detach "* | *" --help "*) detach=() before= ;; esac
  case "$1 $2" in # the reader is at a terminal, and agrees
  "rm "* | "cp "* | "rollback "* | *" rm" | "node drain" | "cluster rotate-ca") set -- "$@" --yes ;;
  esac
  if [ "$2 $#" = "set 3" ] && [ /dev/stdin -ef /dev/null ]; then exec 4<<<typed; else exec 4<&0; fi # it asks
  if [ -n "$follows" ]; then
    ask "$FOLLOW_S" "$@" <&4 || code=$?
    case $code in 124 | 130) code=0 ;; esac
  else
    ask "$COMMAND_S" ${1+"$1"} "${detach[@]}" "${@:2}" <&4 || code=$?
  fi
  case "$code $1 $*" in "1 plan "* | "3 plan "* | "1 "*" --plan"*) code=0 ;; esac # it found changes, or no place
  [ -z "$before" ] || [ $code != 0 ] || settle "$before"
  return $code
}

# SECONDS ARGUMENTS...: `cube ARGUMENTS` as server.py runs it, with the files and the directory of this shell. It is
# interrupted after that time: 124.
ask() {
  local reply="$OUT/asked.$BASHPID.$RANDOM" limit=$1 process code name
  shift
  mkfifo "$reply"
  {
    printf '%s\0' "$reply" "$BASHPID" $# "$@"
    for name in $(compgen -e); do printf '%s\0' "$name=${!name}"; done
  } >"$reply.request"
  exec 5<>"$reply" 7<&0 8>&1 9>&2 # copies: builtins below have files of their own for a moment
  echo "$reply.request" >"$CUBE_SERVER"
  read -r -u 5 process
  if ! read -r -u 5 -t "$limit" code; then
    builtin kill -INT "$process"
    code=124
  fi
  exec 5>&- 7<&- 8>&- 9>&-
  return "$code"
}

# How many jobs have tasks that do not run yet; `settle` waits until they are as few as before.
unsettled() {
  curl -s "http://${CUBE_ADDR%%,*}/v1/jobs" | grep -Eo '"status": *"(pending|degraded)"' | wc -l
}
settle() {
  local tries=0
  while [ $((tries += 1)) -lt 100 ] && [ "$(unsettled)" -gt "$1" ]; do sleep 0.1; done
}

# Rollouts of earlier examples replace no task any more.
rolled_out() {
  local tries=0
  while [ $((tries += 1)) -lt 200 ] &&
    curl -s "http://${CUBE_ADDR%%,*}/v1/deployments?latest=1" | grep -Eq '"status": *"running"'; do sleep 0.1; done
}

# What earlier examples have stored is no help to later ones: which are run together changes.
forget() {
  local kind name
  for kind in image secret config; do
    for name in $(ask "$COMMAND_S" "$kind" ls -o name); do ask "$COMMAND_S" "$kind" rm --yes "$name"; done
  done &>/dev/null </dev/null || true
}
[ -z "${CUBE_SERVER:-}" ] || forget # without it, a page has no `cube`
