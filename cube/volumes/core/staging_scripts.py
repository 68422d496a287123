"""The shell scripts that keep a staging copy of a volume set up to date on the same node.

They see the volumes in /volumes and their copies in /staging, and keep lists of files in NOTES. A
pass lists the changed files (see changed_files.py), deletes their copies, and copies them with cp,
which clones them if the file system has reflinks. In a final pass, rsync then does everything else,
including whatever cp failed to do.
"""

from __future__ import annotations

from cube.volumes.core.changed_files import list_changes_script

NOTES = "/notes/all"
STAGING = "/staging"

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

# A staged link may now be a directory, and neither rm nor cp must follow it. rsync restores the links.
# Finally, print the disk usage of the changed files and the free space.
_DROP = f"""
find /staging ! -type d ! -type f -delete && cd /staging && xargs -0 -r rm -rf -- <{NOTES}/changed &&
    cd /volumes || exit
total=$(du -0 -c --block-size=1 --files0-from={NOTES}/changed 2>/dev/null |
    grep -azx '[0-9]*.total' | tr -dc 0-9)
echo "${{total:-0}}"
set -- /staging
{FREE}
"""
_COPY = "cd /volumes && xargs -0 -r cp -a --reflink=auto --parents -t /staging -- 2>/dev/null"
_STAMPS = r"find /volumes -printf '%i %C@ %p\0' 2>&1 | md5sum"

BEGIN_LIVE = list_changes_script(NOTES, is_final=False) + _DROP
# Files that are being written would only be copied again.
COPY_LIVE = f"{_COPY} <{NOTES}/quiet; true"
# Cloning a file flushes it, which should not happen while the tasks are frozen.
BEFORE_CLONE = "sync -f /volumes/*"
BEGIN_FINAL = f"{_STAMPS} >{NOTES}/stamps" + list_changes_script(NOTES, is_final=True) + _DROP
COPY_FINAL = f"""
{_COPY} <{NOTES}/changed
rsync -aHAXS --numeric-ids --delete --whole-file --modify-window=-1 -- * /staging/
"""
# Fail if anything changed since BEGIN_FINAL. This detects a writer that was not frozen, such as a
# container that came and went, or a process on the host.
UNCHANGED = f'[ "$({_STAMPS})" = "$(cat {NOTES}/stamps)" ]'
