"""The shell scripts that configure a Redis or Valkey server and convert its data, and their results.

A server reads either its snapshot or its append-only file, which is called the *log* here, and
ignores the other. Before each start, Cube therefore brings the one that it will read up to date.
"""

import enum
import re
from typing import NamedTuple

from cube.data.specs.memory_stores import is_prompt, save_period_s
from cube.data.specs.redis_settings import RedisSettings
from cube.model.job import GroupSpec
from cube.model.task import Saving
from cube.model.units import whole_number

LOADING = 4  # the exit code of ASK while the server is reading its data
NO_ANSWER = 5  # its exit code if it cannot connect
PASSWORDS_MAX = 16
SAVE_SHARE_MAX = 4  # a snapshot may take a quarter of max_loss
QUERY = "config get save\ninfo persistence"
_USUAL_CONFIGS = ("/usr/local/etc/redis/redis.conf", "/etc/redis/redis.conf")

FOUND = "found"
# This prints FOUND if the container runs a server, and nothing else but shells and an init.
DETECT = f"""
answer=
for file in /proc/[0-9]*/comm; do
    read -r name <"$file" || continue
    case $name in
    redis-server | valkey-server) answer={FOUND} ;;
    sh | bash | dash | tini | *-init) ;;
    *) exit 1 ;;
    esac
done 2>/dev/null
echo $answer
"""

# Arguments: the client's option for the address, its value, the commands, and then the places where
# the password may be. Variables and files are read in the container.
ASK = rf"""
client=$(command -v redis-cli || command -v valkey-cli) || exit 1
option=$1 address=$2 commands=$3; shift 3
for place in given: none: "$@"; do
    value=${{place#*:}}
    case $place in
    given:) password=${{REDISCLI_AUTH-}} ;;
    variable:*) eval "password=\${{$value-}}" ;;
    variable_file:*) eval "value=\${{$value-}}"; password=$(cat -- "$value") ;;
    file:*) password=$(cat -- "$value") ;;
    config:*) password=$(sed -n 's/^ *requirepass  *//p' "$value" | sed -n '$s/^"\(.*\)"$/\1/;$p') ;;
    *) password=$value ;;
    esac 2>/dev/null
    unset REDISCLI_AUTH VALKEYCLI_AUTH
    [ -z "$password" ] || export REDISCLI_AUTH="$password" VALKEYCLI_AUTH="$password"
    case $("$client" "$option" "$address" ping 2>/dev/null) in
    PONG) printf '%s\n' "$commands" | "$client" "$option" "$address" 2>/dev/null; exit ;;
    LOADING*) exit {LOADING} ;;
    '') exit {NO_ANSWER} ;;
    esac
done
exit 1
"""


class Mode(enum.StrEnum):
    """The file that PREPARE brings up to date."""

    SNAPSHOT = enum.auto()
    LOG = enum.auto()
    DOUBTED_LOG = enum.auto()  # the log, which the last server may have left behind unnoticed


def modes_for(settings: RedisSettings, *, may_have_changed: bool) -> list[Mode]:
    """Return the steps before a start. If it is unclear which file is read, both are updated."""
    if not may_have_changed:
        return [Mode.LOG if settings.has_log else Mode.SNAPSHOT]
    if not settings.is_complete:
        return [Mode.SNAPSHOT, Mode.DOUBTED_LOG]
    return [Mode.DOUBTED_LOG if settings.has_log else Mode.SNAPSHOT]


# The log has not been used since this file was made, and the snapshot had all of its data then.
_MARK = ".cube-log-unused"
NEEDS_REPLAY = "replay"
# Arguments: the directory, the three file names, and a Mode. It
# prints NEEDS_REPLAY and the owner if only REPLAY can bring the snapshot up to date.
PREPARE = f"""
cd -- "$1" 2>/dev/null || exit 0
set -e
snapshot=./$2 log=./$3 parts=./$4 newest=
for file in "$log" "$parts"/*; do
    if [ -f "$file" ] && {{ [ -z "$newest" ] || [ "$file" -nt "$newest" ]; }}; then newest=$file; fi
done
is_unused() {{ [ -e {_MARK} ] && ! [ "$newest" -nt {_MARK} ]; }}
# A snapshot that was begun after the log's last write has all of its data. That time is in the
# field `ctime` of its header, as four bytes in reverse order.
is_outdated() {{
    header=$(head -c 256 "$snapshot" | od -An -v -tx1 | tr -dc 0-9a-f)
    hex=$(echo "$header" | sed -nE 's/.*056374696d65c2(..)(..)(..)(..).*/\\4\\3\\2\\1/p')
    begun=$((0x${{hex:-0}}))
    [ "$snapshot" -nt "$newest" ] && [ $begun -ge "$(stat -c %Y "$newest")" ] &&
        [ $begun -le "$(date +%s)" ]
}}
if [ "$5" != {Mode.SNAPSHOT} ]; then
    if [ -f "$snapshot" ] && {{
        [ -z "$newest" ] || is_unused || {{ [ "$5" = {Mode.DOUBTED_LOG} ] && is_outdated; }}
    }}; then
        trap 'rm -f .cube-new-log' EXIT
        rm -f .cube-new-log; cp -P --preserve=mode,ownership "$snapshot" .cube-new-log
        sync .cube-new-log
        for old in "$parts" "$log"; do
            if [ -e "$old" ]; then rm -rf "$old.old"; mv "$old" "$old.old"; fi
        done
        mv .cube-new-log "$log"  # a log may begin with a snapshot
    fi
    rm -f {_MARK}; sync .
elif [ -n "$newest" ] && ! is_unused; then
    if [ "$snapshot" -nt "$newest" ]; then rm -f {_MARK}; touch {_MARK}
    else echo "{NEEDS_REPLAY} $(stat -c %u:%g "$newest")"; fi
fi
"""

# Arguments: the directory, the three file names and replay_options(). It runs in the server's image.
REPLAY = f"""
cd -- "$1" || exit 1
snapshot=$2 log=$3 parts=$4; shift 4
server=$(command -v valkey-server || command -v redis-server) || exit 1
client=$(command -v redis-cli || command -v valkey-cli) || exit 1
# Redis 6 must fail on this option, or it would ignore the directory.
if [ -d "./$parts" ]; then set -- "$@" --appenddirname "$parts"; fi
replay() {{
    "$@" --port 0 --unixsocket /tmp/socket --dir . --databases 1024 --save '' --appendonly yes \\
        --appendfilename "$log" --dbfilename .cube-new-snapshot >/tmp/output 2>&1 &
    until [ "$("$client" -s /tmp/socket save 2>/dev/null)" = OK ]; do
        kill -0 $! 2>/dev/null || return 1
        sleep 0.2
    done
}}
# The entrypoints of Redis 8 and of Valkey's bundle load modules, which the data may need. A service
# may also bypass them and load the same modules itself, so they come second.
entrypoint=$(command -v bundle-docker-entrypoint.sh || command -v docker-entrypoint.sh)
replay "$server" "$@" || {{ [ -n "$entrypoint" ] && replay "$entrypoint" "${{server##*/}}" "$@"; }} ||
    {{ tail -n 1 /tmp/output >&2; exit 1; }}
kill $!; wait $!
set -e
if [ -e "./$snapshot" ]; then mv "./$snapshot" "./$snapshot.old"; fi
mv .cube-new-snapshot "./$snapshot"
rm -f {_MARK}; touch {_MARK}
"""

_VARIABLE = re.compile(r"\$\{?([A-Za-z_]\w*)\}?")
_PASSWORD_NAME = re.compile(r"\w*(PASS|AUTH|SECRET)\w*", re.IGNORECASE | re.ASCII)


def replay_options(settings: RedisSettings) -> list[str]:
    """Return the server's options without which the commands in its log would be unknown."""
    options = []
    for name, *values in settings.directives:
        is_renamed = name == "rename-command" and all(values) and len(values) == 2
        if name == "loadmodule" or (is_renamed and values[0].lower() != "save"):
            options += [f"--{name}", *values]
    return options


def ask_command(group: GroupSpec, settings: RedisSettings, commands: str) -> tuple[str, ...]:
    """Return the command that sends these lines to the server from within its container."""
    port = settings.value("port", "6379")
    if found := _VARIABLE.fullmatch(port):
        port = str(group.env.get(found[1], ""))
    address = ("-s", settings.value("unixsocket")) if port == "0" else ("-p", port)
    return "sh", "-c", ASK, "sh", *address, commands, *_password_places(group, settings)


def _password_places(group: GroupSpec, settings: RedisSettings) -> list[str]:
    places = []
    if password := settings.value("requirepass"):
        places += [f"variable:{name}" for name in _VARIABLE.findall(password)]
        places.append(f"text:{password}")
    configs = [settings.config_path] if settings.config_path else _USUAL_CONFIGS
    places += (f"config:{path}" for path in configs)
    for name in filter(_PASSWORD_NAME.fullmatch, sorted(group.env)):
        if name.isidentifier():
            places.append(f"variable_file:{name}" if name.endswith("_FILE") else f"variable:{name}")
    secrets = (mount.target for mount in group.mounts if mount.target.startswith("/run/secrets/"))
    return [*places, *(f"file:{path}" for path in secrets)][:PASSWORDS_MAX]


class Verdict(NamedTuple):
    """The problem of a running server, if any, and the command that it still needs, or ""."""

    problem: Saving | None
    command: str = ""


def judge(answer: str, max_loss_ms: int) -> Verdict:
    """Decide from the server's answer to QUERY whether it saves in time."""
    lines = answer.splitlines()
    facts = dict(line.partition(":")[::2] for line in lines)
    if facts.get("aof_enabled") == "1":
        return Verdict(None)
    match lines:
        case ["save", points, *_] if re.fullmatch(r"[0-9 ]*", points):
            pass
        case _:
            return Verdict(Saving.UNREACHABLE)
    if not points:
        return Verdict(Saving.OFF)
    if facts.get("rdb_last_bgsave_status") == "err":
        return Verdict(Saving.FAILING)
    if not is_prompt(points.split(), max_loss_ms):
        return Verdict(None, f'config set save "{points} {save_period_s(max_loss_ms)} 1"')
    took_s = whole_number(facts.get("rdb_last_bgsave_time_sec", "")) or 0
    is_slow = took_s * 1000 * SAVE_SHARE_MAX > max_loss_ms
    return Verdict(Saving.SLOW if is_slow else None)
