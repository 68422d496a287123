"""The shell scripts that keep a staging copy of a volume set up to date on the same node.

They see the volumes in /volumes and their copies in /staging. A pass scans the volumes for changed
entries (see changed_files.py), deletes their copies, and copies the files with cp, which clones them if
the file system has reflinks. In a final pass, rsync then does everything else, including whatever cp
failed to do. Only the scan visits unchanged entries, because a final pass may keep tasks frozen.

NOTES holds three lists of entries between passes:

- `all`: the last scan.
- `settled`: those of `all` that cannot have changed since they were copied without a new ctime.
- `unchecked`: those that were new or changed in any pass since the last COMMIT.
"""

from __future__ import annotations

from cube.volumes.core.changed_files import IS_RECENT, SYNC_QUIET

NOTES = "/notes/all"
STAGING = "/staging"
CACHED_MIB_MAX = 512  # half of a helper container's memory

# Exit with 0 if files can be cloned.
CAN_CLONE = f"""
cd /volumes && echo probe >{NOTES}/probe && set -- /staging/* &&
    [ "$(stat -c %d -- {NOTES} * | sort -u | wc -l)" = 1 ] &&
    cp --reflink=always {NOTES}/probe "$1"
code=$?
rm -f "$1/probe"
exit $code
"""
# Print the disk usage of the directory $1, or 0 if its volumes are empty. du prints a total even if
# a task deletes a file meanwhile.
SIZE = """
if [ -n "$(find "$1" -mindepth 2 -print -quit)" ]
then du -s --block-size=1 "$1" | cut -f1
else echo 0
fi
"""
# Print the name of a volume whose directory was deleted on the host. It would look empty.
DELETED = r"find /volumes -mindepth 1 -maxdepth 1 -links 0 -printf %f -quit"
# Print the free space of the file system that holds the volumes in the directory $1.
FREE = """
set -- "$1"/* && echo $(($(stat -f -c '%a * %S' "$1")))
"""
# restic may restore a sparse file in full, so print both sizes of each copy.
COPY_SIZES = """
cd /staging || exit
for name; do
    du -s --block-size=1 -- "$name" | cut -f1
    du -s --block-size=1 --apparent-size -- "$name" | cut -f1
done
"""

_PASS = f"{NOTES}/pass"
_ENTRY = r"'%y %n %i %C@ %s %p\0'"
# Replacing or truncating a file makes ext4 write it out, so lists are deleted first.
_PRELUDE = f"""
pass={_PASS}
paths() {{ cut -z -d ' ' -f 6-; }}
only() {{ grep -az "$@" || [ $? = 1 ]; }}
keep() {{ rm "../$1" && mv "$1" ..; }}
scan() {{ (cd /volumes && find * -ignore_readdir_race -printf {_ENTRY} "$@"); }}
copy() {{ (cd /volumes && xargs -0 -r cp -a --reflink=auto --parents -t /staging -- 2>/dev/null); }}
"""
# Start a pass. The time of the file `began` is the instant that a final pass copies.
START = f"""
cd {NOTES} && rm -rf pass && mkdir pass && touch all settled unchecked pass/began
"""
_IN_PASS = f'{_PRELUDE}cd "$pass" || exit\n'
# Compare the scan with the last one, and delete the outdated copies.
_DROP = """
sort -z scanned >all && comm -z -23 all ../settled >different &&
    comm -z -23 all different >same && comm -z -23 ../all same >outdated &&
    cat different >>../unchecked && only ^f different | paths >changed &&
    only ^d different | paths | sort -z >directories || exit
{
    only -v ^d outdated | paths
    only ^d outdated | paths | sort -z | comm -z -23 - directories
} | (cd /staging && xargs -0 -r rm -rf --) || exit
"""
# Print the disk usage of the changed files and the free space.
_SPACE = f"""
total=$(cd /volumes && du -0 -c --block-size=1 --files0-from="$pass/changed" 2>/dev/null |
    grep -azx '[0-9]*.total' | tr -dc 0-9)
echo "${{total:-0}}"
set -- /staging
{FREE}
"""
# A discarded pass may have staged a link where the lists have a directory. Nothing must follow it.
DISCARD = f"{_IN_PASS}find /staging -type l -delete && only ^l ../all >>../unchecked"

BEGIN_LIVE = f"""{START}{_IN_PASS}
scan {IS_RECENT} -fprintf "$pass/recent" {_ENTRY} >scanned
{_DROP}
sort -z recent | comm -z -23 all - >settled &&
    comm -z -12 different settled | only ^f | paths >quiet && keep all && keep settled || exit
root=/volumes
{SYNC_QUIET}{_SPACE}"""
# Files that are being written would only be copied again.
COPY_LIVE = f"{_IN_PASS}copy <quiet; true"
# Cloning a file flushes it, which should not happen while the tasks are frozen.
BEFORE_CLONE = "sync -f /volumes/*"
# Fill the page cache to avoid disk reads during the freeze. A database that uses direct I/O keeps
# its files out of the cache.
BEFORE_COPY = f"""{_IN_PASS}
only ^f recent | paths | (cd /volumes && xargs -0 -r sh -c '
    find "$@" -maxdepth 0 -type f -size -{CACHED_MIB_MAX}M -exec timeout 5 cat {{}} +' cache) >/dev/null
true
"""

# A final pass does not flush, so it settles nothing.
BEGIN_FINAL = f"""{_IN_PASS}
scan >scanned || exit
{_DROP}
mv same settled && keep all && keep settled || exit
{_SPACE}"""
# rsync keeps a hard link only if it is given both names.
_COMPLETE = """
sort -zu ../unchecked | comm -z -12 - ../all >listed || exit
if grep -azqvE '^(d|. 1) ' listed; then only -vE '^(d|. 1) ' ../all >>listed; fi
paths <listed | sort -zu >names && { [ ! -s names ] ||
    rsync -dlptgoDHAXS --numeric-ids --whole-file --modify-window=-1 --from0 --files-from=names \\
        /volumes/ /staging/; }
"""
COPY_FINAL = f"{_IN_PASS}copy <changed{_COMPLETE}"
# Fail if the copy may have a change that was made after START. This detects a writer that was not
# frozen, such as a container that came and went, or a process on the host. Changes to entries that
# were not copied do no harm. A time in the future only shows that the clock was set back.
UNCHANGED = f"""{_IN_PASS}
if [ ! -e names ]; then  # the pass broke off, perhaps for another reason
    [ -z "$(find /volumes/* -cnewer began -print -quit)" ]
    exit
fi
examine() {{ (cd /volumes && xargs -0 -r sh -c "find \\"\\$@\\" -maxdepth 0 $1" examine); }}
examine "-printf {_ENTRY}" <names | sort -z >after
[ "$(sort -zu listed | md5sum)" = "$(md5sum <after)" ] || exit
{{ paths <different; cat different outdated | paths | only -o '.*/'; }} | sort -zu |
    examine "-cnewer $pass/began ! -newerct '1 second'" >newer
[ ! -s newer ]
"""

# Print a digest of the volumes' entries. If it equals that of `settled`, no entry has changed between
# the time when it was copied and the start of this script.
DIGEST = f"{_PRELUDE}{{ scan || echo failed; }} | sort -z | md5sum"
# Succeed if a live pass has settled every entry.
IS_QUIET = f"[ ! -s {_PASS}/recent ]"
# Complete such a pass without a freeze, and print the digest of `settled`.
COPY_QUIET = f"{_IN_PASS}{_COMPLETE.rstrip()} && md5sum <../settled"
# Finish a complete copy. Count its entries, because no later pass would restore an entry that was
# deleted from the copy outside Cube.
COMMIT = f"""
cd {NOTES} && rm unchecked && [ "$(find /staging/* -printf . | wc -c)" = "$(grep -azc '' all)" ] ||
    {{ echo 'the staging copy was changed outside Cube' >&2; exit 1; }}
"""
