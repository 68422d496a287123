# Sourced before a documentation page's commands. The script keeps the page's line numbers, so LINENO refers
# to the page. Each failure is reported on descriptor 3 (line, exit code, bytes printed so far), and execution
# continues with the next command.
trap 'printf "%s %s %s\n" "$LINENO" "$?" "$(wc -c <"$out")" >&3' ERR

# Reject commands that would modify the test machine or another host.
not_here() {
  echo "$* changes a host: write <!-- not run: REASON --> above the block" >&2
  return 1
}
for name in sudo ssh scp systemctl journalctl apt-get apt dnf kill pkill mount scripts/dev scripts/test scripts/build; do
  eval "$name() { not_here $name \"\$@\"; }"
done

# A faster `cube`: it watches rollouts only until their tasks serve, skipping `min_healthy`, and interrupts
# commands that follow forever. If the page shows the output ($shown), it waits for all of it.
cube() {
  local code=0 detach=() follows= before=
  case "$*" in agent* | dev* | "cluster recover"* | *restore*) not_here "cube $*"; return ;; esac
  case "$1 $shown" in
  "run " | "update " | "scale " | "restart " | "rollback " | "start ") detach=(--detach) before=$(unsettled) ;;
  task*) before=$(unsettled) ;;
  logs* | events* | deployment*) case " $* " in *" -f "* | *" --follow "* | *" watch "*) follows=1 ;; esac ;;
  esac
  case " $* " in *" --detach "* | *" --help "*) detach=() before= ;; esac
  case "$1 $2" in # confirm prompts, as a reader at a terminal would
  "rm "* | "cp "* | "rollback "* | *" rm" | "node drain" | "volume import" | "cluster rotate-ca") set -- "$@" --yes ;;
  esac
  if [ "$2 $#" = "set 3" ] && [ /dev/stdin -ef /dev/null ]; then exec 4<<<typed; else exec 4<&0; fi # answer the prompt
  if [ -n "$follows" ]; then
    ask "$FOLLOW_S" "$@" <&4 || code=$?
    case $code in 124 | 130) code=0 ;; esac
  else
    ask "$COMMAND_S" ${1+"$1"} "${detach[@]}" "${@:2}" <&4 || code=$?
  fi
  case "$code $1 $*" in "1 plan "* | "3 plan "* | "1 "*" --plan"*) code=0 ;; esac # the plan has changes or unplaced tasks
  [ -z "$before" ] || [ $code != 0 ] || settle "$before"
  return $code
}

# ask SECONDS ARGUMENTS...: run `cube ARGUMENTS` through server.py, with this shell's descriptors and
# directory. After SECONDS, interrupt it and return 124.
ask() {
  local reply="$OUT/asked.$BASHPID.$RANDOM" limit=$1 process code name
  shift
  mkfifo "$reply"
  {
    printf '%s\0' "$reply" "$BASHPID" $# "$@"
    for name in $(compgen -e); do printf '%s\0' "$name=${!name}"; done
  } >"$reply.request"
  exec 5<>"$reply" 7<&0 8>&1 9>&2 # copy them, because the builtins below redirect temporarily
  echo "$reply.request" >"$CUBE_SERVER"
  read -r -u 5 process
  if ! read -r -u 5 -t "$limit" code; then
    builtin kill -INT "$process"
    code=124
  fi
  exec 5>&- 7<&- 8>&- 9>&-
  return "$code"
}

# Count the jobs with tasks that are not running yet. `settle` waits for this count to drop back.
unsettled() {
  curl -s "http://${CUBE_ADDR%%,*}/v1/jobs" | grep -Eo '"status": *"(pending|degraded)"' | wc -l
}
settle() {
  local tries=0
  while [ $((tries += 1)) -lt 100 ] && [ "$(unsettled)" -gt "$1" ]; do sleep 0.1; done
}

# Wait until the rollouts of earlier examples have finished replacing tasks.
rolled_out() {
  local tries=0
  while [ $((tries += 1)) -lt 200 ] &&
    curl -s "http://${CUBE_ADDR%%,*}/v1/deployments?latest=1" | grep -Eq '"status": *"running"'; do sleep 0.1; done
}

# Remove objects that earlier examples stored, so that examples cannot depend on each other.
forget() {
  local kind name
  for kind in image secret config; do
    for name in $(ask "$COMMAND_S" "$kind" ls -o name); do ask "$COMMAND_S" "$kind" rm --yes "$name"; done
  done &>/dev/null </dev/null || true
}
[ -z "${CUBE_SERVER:-}" ] || forget # without a server, the page does not use `cube`
