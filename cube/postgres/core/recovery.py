"""The shell scripts that replay archived WAL in a restored base backup. See also scripts.py."""

import datetime

from cube.postgres.core.scripts import LABEL, PLAIN_RECOVERY

# In a helper container, with the volume at $0. Print the data directory's owner and its path.
# The user's own base backup may lie beside it, but not in a backup from before Cube had a label.
LOCATE = f"""
first_label() {{ find "$0" -maxdepth 4 -type f -name backup_label "$@" | head -n 1; }}
label=$(first_label -exec grep -lx 'LABEL: {LABEL}' {{}} +)
[ -n "$label" ] || label=$(first_label)
[ -n "$label" ] || {{ echo 'the backup has no backup_label' >&2; exit 1; }}
stat -c '%u:%g %n' "${{label%/*}}"
"""
# In a container of any image. Print the major version of its server, if it has one.
IMAGE_MAJOR = 'set -- $(pg_ctl --version); echo "${3%%[!0-9]*}"'
# The settings are only on the command line, so none remains in the copy. Those of the database may
# name files that this container lacks, or start background work.
_OPTIONS = (
    "-c config_file=/tmp/empty.conf -c ident_file=/tmp/empty.conf -c hba_file=/tmp/hba.conf",
    "-c listen_addresses= -c unix_socket_directories=/tmp -c ssl=off -c hot_standby=off",
    "-c shared_buffers=128MB -c huge_pages=off -c dynamic_shared_memory_type=mmap -c fsync=on",
    "-c shared_preload_libraries= -c autovacuum=off -c max_logical_replication_workers=0",
    "-c logging_collector=off -c log_destination=stderr -c lc_messages=C -c log_line_prefix=",
    PLAIN_RECOVERY,
    "-c archive_mode=off -c recovery_target_action=promote",
    "-c recovery_target_inclusive=on -c recovery_target_timeline=$3",
    "-c 'recovery_target_time=$4' -c 'restore_command=cp $2/%f %p 2>/dev/null'",
    "-c max_prepared_transactions=$(control 'max_prepared_xacts setting')",
    "-c max_locks_per_transaction=$(control 'max_locks_per_xact setting')",
    "-c track_commit_timestamp=$(control 'track_commit_timestamp setting')",
)
# In a container of the database's image, as the owner of the data directory $1. Replay the WAL in $2
# along the timeline $3 up to the time $4. Succeed only if the server then starts and stops cleanly.
RECOVER = f"""
export PGDATA="$1" LC_ALL=C
control() {{
    pg_controldata | while IFS=: read -r key value; do [ "$key" != "$1" ] || echo $value; done
}}
fail() {{
    while read -r line; do
        case $line in FATAL:* | PANIC:*) echo "$line" >&2; exit 1 ;; esac
    done </tmp/log
    tail -n 2 /tmp/log >&2
    exit 1
}}
is_ready() {{
    {{ for _ in 1 2 3 4 5 6 7 8; do read -r status; done; }} 2>/dev/null <"$PGDATA/postmaster.pid"
    [ "$status" = ready ]
}}
: >/tmp/empty.conf
echo 'local all all reject' >/tmp/hba.conf
: >"$PGDATA/recovery.signal" || exit
# pg_ctl gives up after a minute, while the server may go on.
pg_ctl start -s -w -l /tmp/log -o "{" ".join(_OPTIONS)}" </dev/null >/dev/null 2>&1
until is_ready; do
    pg_ctl status >/dev/null || fail
    sleep 1
done
pg_ctl stop -s -w -t 3600 -m fast || fail
[ "$(control 'Database cluster state')" = 'shut down' ] && [ ! -e "$PGDATA/recovery.signal" ] || fail
rm -f "$PGDATA/postmaster.opts" "$PGDATA/backup_label.old"
"""


def target_time(at_ms: int) -> str:
    """Format a time for the setting recovery_target_time."""
    at = datetime.datetime.fromtimestamp(at_ms // 1000, datetime.UTC)
    return f"{at:%Y-%m-%d %H:%M:%S}.{at_ms % 1000:03}+00"
