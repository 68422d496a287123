"""The shell scripts with which a salvage copies files between two helper containers."""

import re

import msgspec

from cube.model.storage.operations import DETAIL_CHARS_MAX
from cube.model.storage.standbys import PARTIAL_PREFIX

Argv = tuple[str, ...]

WANTED = "/tmp/wanted"  # in the source's container

# The exit code is the last line of the error output, so an interrupted script has none.
_REPORTING = 'sh -ec "$0" transfer "$@"; printf "\\nexit %d\\n" $? >&2'
_EXIT = re.compile(r"(.*)\nexit (\d+)\n", re.DOTALL)


# The source chooses its own options and paths. It takes only the list of the protocol's features
# from the target, because that depends on the target's version of rsync.
_SEND = """
read -r features
case $features in ''|*[!A-Za-z0-9.]*) echo 'invalid list of features' >&2; exit 2;; esac
flags=$1
shift
exec rsync --server --sender "-${flags}e$features" "$@"
"""

# rsync runs this as its remote shell. Descriptors 3 and 4 are the container's input and output.
_REMOTE_SHELL = """
for word; do case $word in -[!-]*e*.*) echo "${word#*e}" >&4; break;; esac; done
exec 5<&0
cat <&5 >&4 2>/dev/null &
exec cat <&3 4>&- 5<&- 2>/dev/null
"""


_RECEIVER_OPTIONS = (
    *("-aHAXS", "--numeric-ids", "--no-whole-file", "--modify-window=-1"),
    # SELinux labels belong to the host. Any filter for attributes replaces the one for system.*.
    *("--filter=-x security.selinux", "--filter=-x system.*"),
)
_LISTED = ("--from0", "--ignore-missing-args")


class ScriptResult(msgspec.Struct, frozen=True):
    """A script's exit code, which is None if it was interrupted, and its error output."""

    exit_code: int | None
    errors: str

    @property
    def message(self) -> str:
        text = " ".join(self.errors.split())
        ending = "it was interrupted" if self.exit_code is None else f"exit code {self.exit_code}"
        return text[:DETAIL_CHARS_MAX] or ending


def send_script(limit_bytes_per_s: int) -> Argv:
    """Return the source's counterpart of fetch_script. A limit of 0 means no limit."""
    options = ["-@-1", "--numeric-ids", f"--files-from={WANTED}", *_LISTED]
    if limit_bytes_per_s:
        options.append(f"--bwlimit={max(1, limit_bytes_per_s // 1024)}")
    return _script(_SEND, "lHogDtpAXdRSI", *options, ".", "/volumes/")


def result_of(stderr: bytes) -> ScriptResult:
    """Split the error output of one of these scripts into its exit code and its messages."""
    text = stderr.decode(errors="replace")
    found = _EXIT.fullmatch(text)
    return ScriptResult(None, text) if found is None else ScriptResult(int(found[2]), found[1])


def _script(text: str, *arguments: str) -> Argv:
    return ("sh", "-c", _REPORTING, text, *arguments)


# A salvage mounts one volume on each node. See cube.volumes.core.salvage.

SALVAGED = "data"
DIGEST_TIMEOUT_S = 600  # a task could exchange the file for a pipe
_TOP = f"/volumes/{SALVAGED}"
_ARRIVALS = f"{_TOP}/.cube-salvage"  # in the volume, because a rename cannot cross mounts
# Each record is `CTIME MTIME VERSION PATH`. Equal files have equal versions.
_LIST = rf"""find {_TOP} -mindepth 1 -ignore_readdir_race -type d -printf '%C@ %T@ d0 %P\0' \
    -o -printf '%C@ %T@ %y%s@%T@ %P\0'"""
FREE = f"echo $(($(stat -f -c '%a * %S' {_TOP})))"
SEND_LISTING = _script(_LIST + r"; printf 'end\0'")
RECEIVE_LISTING = _script(
    "cd /scratch; cat >sent; grep -qzx end sent; head -z -n -1 sent >old; rm sent"
)
# Print the old copy's records that the current copy lacks, those that differ in any way, the current
# copy's records for the latter, and the paths whose names match $1 but not $2. Each section ends with
# a record that is a slash. Git's packed references count as files, because a loose one would
# override them.
COMPARE = rf"""
cd {_TOP}
{_LIST} >/scratch/current || [ $? = 1 ]  # a task may remove a directory meanwhile
grep -rao --include=packed-refs ' refs/.*' . |
    sed 's,^\./,0 0 r0 ,; s,packed-refs: refs/,refs/,' | tr '\n' '\0' >/scratch/refs
cd /scratch
for skipped in 3 2; do
    sort -z -S 64M -T . -t ' ' -k $((skipped + 1)) -o sorted old current current refs refs
    uniq -z -u -f $skipped sorted >differing
    cat differing
    printf '/\0'
done
sort -z -S 64M -T . -t ' ' -k 4 --stable -o sorted current differing
uniq -z -d -f 3 sorted
printf '/\0'
cut -z -d ' ' -f 4- old current refs | grep -zxE "(.*/)?($1)" | grep -zvE "$2" | sort -zu
printf '/\0'
"""
STORE_WANTED = 'head -c "$1" >/scratch/wanted'
STORE_PARTIAL = 'head -c "$1" >/scratch/partial; : >/scratch/unreplaced'
LIST_UNREPLACED = "cat /scratch/unreplaced"
SEND_WANTED = _script("cat /scratch/wanted")
RECEIVE_WANTED = _script(f"cat >{WANTED}")
REMOVE_ARRIVALS = f"rm -rf {_ARRIVALS}"

# Rename each path into place, unless it has gone there with its directory. The working directory
# and descriptor 5 stay the same directories, even if a task replaces their paths with links. If $0 is
# "replace", a partial file is copied aside and then extended, because a task may have it open.
_PLACE = rf"""
extend() {{
    [ -f "$name" ] && [ ! -L "$name" ] && [ ! "$name" -nt "$from" ] || return
    size=$(stat -c %s "$name") || return
    digest=$(timeout {DIGEST_TIMEOUT_S} head -c "$size" "$name" | sha256sum)
    [ "$digest" = "$(head -c "$size" "$from" | sha256sum)" ] && [ ! "$name" -nt "$from" ] || return
    short=/proc/self/fd/5/short
    rm -f $short && cp -aT "$name" $short || return
    mv -nT $short "./{PARTIAL_PREFIX}$size-${{name#./}}" && [ ! -e $short ] || return
    [ "$(stat -c %s "$name")" = "$size" ] || return
    dd if="$from" of="$name" bs=1M skip="$size" status=none iflag=skip_bytes \
        oflag=append,nofollow,nonblock conv=notrunc,nocreat || exit 255
}}
for path; do
    from=/proc/self/fd/5/$path parent=/volumes/${{path%/*}} name=./${{path##*/}}
    [ -e "$from" ] || [ -L "$from" ] || continue
    cd -P "$parent" && [ "$PWD" = "$parent" ] || {{ echo 'a directory has changed' >&2; exit 255; }}
    if [ "$0" = replace ]; then
        extend || printf '%s\0' "${{path#*/}}" >>/scratch/unreplaced
        rm "$from"
        continue
    fi
    mv -nT "$from" "$name" || [ -e "$name" ] || [ -L "$name" ] || exit 255
done
"""
_FETCH = f"""
printf %s "$1" >/tmp/remote-shell
place=$2 count=$3
shift 3
{REMOVE_ARRIVALS}
mkdir -m 700 {_ARRIVALS}
cd -P {_ARRIVALS}
[ "$PWD" = {_ARRIVALS} ]
[ -O . ]
rsync --rsh='sh /tmp/remote-shell' --blocking-io "$@" source:/volumes/ . 3<&0 4>&1 >&2
[ "$(find . ! -type d -printf x | wc -c)" = "$count" ] || {{ echo 'files are missing' >&2; exit 1; }}
sync -f .
xargs -0 sh -c "$place" replace </scratch/partial 5<.
xargs -0 sh -c "$place" place </scratch/wanted 5<.
sync -f .
"""


def fetch_script(count: int) -> Argv:
    """Return the command that receives `count` wanted files, and adds them once all are on disk."""
    options = (*_RECEIVER_OPTIONS, "--ignore-times", f"--files-from=:{WANTED}", *_LISTED)
    return _script(_FETCH, _REMOTE_SHELL, _PLACE, str(count), *options)
