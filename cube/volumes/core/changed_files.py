"""Shell commands that find the files that have changed since the previous copy pass.

rsync compares sizes and modification times, so it misses writes through mmap and files whose times
were reset. Each pass therefore starts by recording every file's inode and ctime, which a task
cannot set. If these differ from the previous pass, the file is copied regardless of its mtime.
"""

from __future__ import annotations

SYNCED_FILES_MAX = 64  # with more files than this, it is faster to flush the whole file system

_NOTE_FORMAT = r"'%i %C@ %s %P\0'"

# A file that changed within the last second could change again and keep its ctime, so it is not
# settled.
IS_RECENT = "-newerct '1 second ago'"
# find may fail because of a running task, and the files that it missed count as changed in the next
# pass.
_NOTE_LIVE = rf"""
find "$root" -ignore_readdir_race -type f -fprintf all {_NOTE_FORMAT} \
    ! {IS_RECENT} -fprintf settled {_NOTE_FORMAT} || true
sort -z -o all all && sort -z -o settled settled && comm -z -23 settled previous >different &&
    cut -z -d ' ' -f 4- different >quiet || exit
"""
# After a file has been flushed, the next write to a mapped page of it changes its ctime.
SYNC_QUIET = rf"""
[ "$(tr -dc '\0' <quiet | wc -c)" -le {SYNCED_FILES_MAX} ] &&
    (cd "$root" && xargs -0 -r sync -d --) <quiet 2>/dev/null || sync -f "$root"/* || exit
"""
# A final pass does not flush, so it settles no files.
_NOTE_FINAL = f"""
find "$root" -ignore_readdir_race -type f -fprintf all {_NOTE_FORMAT} &&
    sort -z -o all all && comm -z -12 all previous >settled || exit
"""


def list_changes_script(
    directory: str, *, is_final: bool, root: str = "/volumes", may_be_mapped: bool = True
) -> str:
    """Return shell commands that save a list of the changed files in `root` to `directory`.

    The commands change to `directory`, which must be kept between passes, and must be emptied if a
    pass breaks off. They write null-terminated relative paths to `changed` and sizes to `sizes`, and
    exit the shell on failure. `is_final` means that the tasks are stopped or frozen. Otherwise,
    `quiet` lists the changed files that the next pass will skip unless they change again.
    """
    note = _NOTE_FINAL if is_final else _NOTE_LIVE + (SYNC_QUIET if may_be_mapped else "")
    return f"""
root={root}
mkdir -p {directory} && cd {directory} && touch settled && mv settled previous || exit
{note}
comm -z -23 all previous >different &&
    cut -z -d ' ' -f 4- different >changed && cut -z -d ' ' -f 3 different >sizes &&
    rm all previous different || exit
"""
