"""Shell commands that find the files that have changed since the previous copy pass.

rsync compares sizes and modification times, so it misses writes through mmap and files whose times
were reset. Each pass therefore starts by recording every file's inode and ctime, which a task
cannot set. If these differ from the previous pass, the file is copied regardless of its mtime.
"""

from __future__ import annotations

_NOTE_FORMAT = r"'%i %C@ %s %P\0'"

# A file that changed within the last second could change again and keep its ctime, so it is not
# settled. After the sync, the next write to a mapped page changes its file's ctime. find may fail
# because of a running task, and the files that it missed count as changed in the next pass.
_NOTE_LIVE = rf"""
find /volumes -ignore_readdir_race -type f -fprintf all {_NOTE_FORMAT} \
    ! -newerct '1 second ago' -fprintf settled {_NOTE_FORMAT} || true
sync -f /volumes/* || exit
"""
# A final pass does not sync, so its notes must not count as settled if the pass is discarded.
_NOTE_FINAL = f"find /volumes -ignore_readdir_race -type f -fprintf all {_NOTE_FORMAT} || exit"


def list_changes_script(directory: str, *, is_final: bool) -> str:
    """Return shell commands that save a list of the changed files in /volumes to `directory`.

    The commands change to `directory`, which must be kept between passes. They write
    null-terminated relative paths to `changed` and sizes to `sizes`, and exit the shell on failure.
    `is_final` means that the tasks are stopped or frozen.
    """
    return f"""
cd {directory} && touch settled && sort -z settled >previous || exit
{_NOTE_FINAL if is_final else _NOTE_LIVE}
sort -z -o all all && comm -z -23 all previous >different &&
    cut -z -d ' ' -f 4- different >changed && cut -z -d ' ' -f 3 different >sizes &&
    rm all previous different || exit
"""
