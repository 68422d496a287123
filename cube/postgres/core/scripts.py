"""The shell scripts that run in a database's container and in its standby's.

They use only PostgreSQL's programs and those that both BusyBox and coreutils have.
"""

from cube.model.sessions import INTERRUPTIBLE
from cube.model.storage.streams import LAST_ERROR, LOG_PIPE, RUN_DIRECTORY
from cube.postgres.core.commits import BULK_STALL_MS, PREFIX
from cube.volumes.core.database_checks import DAMAGED

ROLE = "cube_standby"
LABEL = "cube_backup"  # of Cube's base backups
STARTING = 75  # the exit code while the server does not accept TCP connections yet
UNLOGGED = "unlogged"
GUEST = "# cube: this task has another password"  # ends its lines in pg_hba.conf
# The limits for the user's own files in the data directory, which are copied when they change.
FILES_MAX = 200
FILE_BYTES_MAX = 1 << 20
DEPTH_MAX = 4
FREE_BYTES_MIN = 64 << 10  # some file systems refuse writes before they report no room at all
CLOCK_MARGIN_S = 2  # a file's timestamp comes from a coarser clock than a commit's

# Options of a connection override ALTER DATABASE and ALTER ROLE, and apply before its first
# statement. With this search path, no name resolves to a user's function, operator, type or table.
SESSION_OPTIONS = (
    "-csearch_path=pg_catalog,pg_temp -crole=none -clocal_preload_libraries= -cjit=off "
    "-cstatement_timeout=0 -clock_timeout=0 -cclient_min_messages=error "
    "-cdefault_transaction_read_only=off -cdefault_transaction_deferrable=off "
    "-cstandard_conforming_strings=on"
)

# These come first in pg_hba.conf, because the first line that matches decides.
RULES = f"host replication {ROLE} all scram-sha-256\nhost all {ROLE} all scram-sha-256\n"
# A primary ignores what an earlier recovery has left in its settings, but a copy would obey it. Any
# real target must follow these, because the server rejects even an empty one after that.
PLAIN_RECOVERY = (
    "-c recovery_target= -c recovery_target_lsn= -c recovery_target_name= -c recovery_target_time= "
    "-c recovery_target_xid= -c recovery_target_timeline=latest -c recovery_min_apply_delay=0 "
    "-c restore_command= -c archive_cleanup_command= -c recovery_end_command= "
    '$([ "$(cat "$PGDATA/PG_VERSION")" -ge 16 ] || echo -c promote_trigger_file=)'
)

# Remove the lines that match the pattern $2 from the file $1, and put the text $3 first. The file's
# owner must not change, because this may run as root.
_REWRITE = """
rewrite() {
    cp -p "$1" "$1.cube" && printf %s "$3" >"$1.cube" || return
    while IFS= read -r line || [ -n "$line" ]; do
        case $line in $2) ;; *) printf '%s\\n' "$line" || return ;; esac
    done <"$1" >>"$1.cube" && sync "$1.cube" && mv "$1.cube" "$1" && sync "${1%/*}"
}
"""
STOP_WAITING = f"""{_REWRITE}
stop_waiting() {{ [ ! -f "$1" ] || rewrite "$1" "synchronous_standby_names = '{PREFIX}*" ''; }}
"""
# Choose the first of the given databases that `probe` can connect to. Any of them may be gone, or
# locked while it is dropped or copied. If none answers, the next login reports why.
CHOOSE_DATABASE = """
choose_database() {
    export PGDATABASE
    for PGDATABASE; do ! probe </dev/null >/dev/null 2>&1 || return 0; done
    PGDATABASE=$1
}
"""

# A path in the volume that is outside the data directory, which is `depth` levels below its root.
# Shell histories do not count, nor does the image's `data`, which is empty or links to its parent.
BESIDE = """
select min(path)
from string_to_array(current_setting('data_directory'), '/') parts,
    generate_series(cardinality(parts) - {depth}, cardinality(parts) - 1) level,
    array_to_string(parts[1 : level], '/') parent, pg_ls_dir(parent, true, false) name,
    concat(parent, '/', name) path
where case when name = parts[level + 1] then false
    when name = 'data' and (pg_stat_file(path, true)).isdir
        then exists (select pg_ls_dir(path) except select pg_ls_dir(parent))
    else name !~ '^(lost[+]found|[.]([a-z]+_history|lesshst|viminfo))$' end"""

# In the database's container. The server is PID 1, and would mistake a killed orphan for a
# crashed backend, so every script must be INTERRUPTIBLE.

# The image's entrypoint runs a temporary server without TCP, which must be left alone.
LOGIN = f"""{INTERRUPTIBLE}
# Debian's own psql is a Perl script, which takes five times as long to start.
server=$(command -v postgres) && PATH=${{server%/*}}:$PATH
command -v psql >/dev/null || {{ echo 'the image has no psql' >&2; exit 1; }}
[ -n "$PGDATA" ] || {{ echo 'the image does not set PGDATA' >&2; exit 1; }}
{{ read -r _; read -r _; read -r _; read -r PGPORT; read -r PGHOST; read -r tcp; read -r _
   read -r status; }} 2>/dev/null <"$PGDATA/postmaster.pid"
[ -n "$tcp" ] && [ "$status" = ready ] || exit {STARTING}
[ -z "$POSTGRES_USER_FILE" ] || POSTGRES_USER=$(cat "$POSTGRES_USER_FILE")
[ -z "$POSTGRES_PASSWORD_FILE" ] || POSTGRES_PASSWORD=$(cat "$POSTGRES_PASSWORD_FILE")
unset PGHOSTADDR PGSERVICE
export PGOPTIONS='{SESSION_OPTIONS}'
export PGPORT PGHOST PGUSER="${{POSTGRES_USER:-postgres}}" PGPASSWORD="$POSTGRES_PASSWORD"
export PGCLIENTENCODING=UTF8 LC_ALL=C
# Peer authentication admits only the server's own user.
as_owner=$(command -v gosu || command -v su-exec) &&
    as_owner="$as_owner $(stat -L -c %u:%g "$PGDATA")" && $as_owner true 2>/dev/null || as_owner=
"""
PSQL = f"""{LOGIN}{CHOOSE_DATABASE}
probe() {{ PGCONNECT_TIMEOUT=2 $as_owner psql -Xw; }}
choose_database postgres "${{POSTGRES_DB:-$PGUSER}}" template1
PGAPPNAME="$1" exec $as_owner psql -XqAtw -v ON_ERROR_STOP=1
"""
# The WAL is sent last, so the slot $1 keeps it meanwhile. Neither connection uses a database. The
# input is the standby's password, in case pg_hba.conf does not let the superuser replicate.
BASE_BACKUP = f"""{LOGIN}
read -r password
$as_owner psql -Xw replication=true </dev/null 2>/dev/null || [ -z "$password" ] ||
    PGHOST=127.0.0.1 PGUSER={ROLE} PGPASSWORD=$password
[ "$(cat "$PGDATA/PG_VERSION")" = 13 ] || PGOPTIONS="$PGOPTIONS -cidle_session_timeout=0"
$as_owner psql -Xqw -v ON_ERROR_STOP=1 -o /dev/null -d replication=true \\
    -c "CREATE_REPLICATION_SLOT $1 TEMPORARY PHYSICAL RESERVE_WAL" \\
    -c '\\! pg_basebackup -w -D - -F tar -X fetch -c fast --no-manifest -l {LABEL} || kill $PPID'
"""
# See cube.volumes.core.database_checks. pg_amcheck exits with 2 for damage. Without it, a dump at
# least reads every row.
CHECK_DATA = f"""{LOGIN}
$as_owner psql -Xw -d template1 </dev/null >/dev/null 2>&1 || exit 1
report=$($as_owner pg_amcheck -w --all --install-missing --maintenance-db=template1 2>&1)
case $? in
0) exit 0 ;;
2) ;;
*) command -v pg_dumpall >/dev/null || exit 1
    report=$($as_owner pg_dumpall -w -l template1 2>&1 >/dev/null) && exit 0 ;;
esac
printf '%s\\n' "$report" | while read -r line; do
    case $line in *'warning: skipping'*) ;; *) printf '%s\\n' "$line" ;; esac
done | head -n 3
exit {DAMAGED}
"""
# Print a word if the superuser may not make a base backup.
TRY_REPLICATION = f"""{LOGIN}
case $($as_owner psql -Xw replication=true </dev/null 2>&1) in *pg_hba.conf*) echo refused ;; esac
"""
# Replace the setting $1 with the text $2, in a server that does not allow ALTER SYSTEM.
CONFIGURE = f'{INTERRUPTIBLE}{_REWRITE}rewrite "$PGDATA/postgresql.auto.conf" "$1 = *" "$2"'
RELEASE = f"""{INTERRUPTIBLE}{STOP_WAITING}
file=$PGDATA/postgresql.auto.conf
case $(cat "$file" 2>/dev/null) in *{PREFIX}*) ;; *) exit 0 ;; esac
stop_waiting "$file" && kill -HUP "$(head -n 1 "$PGDATA/postmaster.pid")"
"""

_HAS_RULES = f'case $(cat "$hba") in *replication*{ROLE}*) ;; *) false ;; esac'
# Print the owner of the data directory $1, whether the file $2 can admit a standby, and any link that
# leads the server's own files out of that directory.
LOOK = f"""{INTERRUPTIBLE}
stat -L -c %u:%g "$1" || exit
hba=$2
if {_HAS_RULES} || (: >>"$hba") 2>/dev/null; then echo yes; else echo no; fi
for link in "$1/pg_wal" "$1"/pg_tblspc/*; do [ ! -L "$link" ] || {{ echo "$link"; exit; }}; done
"""
# Make $2 the only rules of Cube's in the file $1, and print a word if that has changed it. A file
# that cannot be replaced may have the user's own rules for the role.
ADMIT = f"""{INTERRUPTIBLE}{_REWRITE}
hba=$(readlink -f "$1")
[ -z "$2" ] || case $(cat "$hba" && echo .) in "$2"*) exit 0 ;; esac
if ! rewrite "$hba" 'host * {ROLE} all scram-sha-256' "$2" 2>/dev/null; then
    rm -f "$hba.cube" 2>/dev/null
    if [ -z "$2" ] || {_HAS_RULES}; then exit 0; fi
    printf '\\n%s' "$2" >>"$hba" || exit
fi
echo changed
"""

# For each line of the input, print "working", "unknown", or a ServerFault and a recovery's progress.
# A flushed timestamp reaches the disk as a commit does, but needs no login, no WAL and no file.
PROBE = f"""{INTERRUPTIBLE}
export LC_ALL=C
examine() {{
    command -v pg_isready >/dev/null && [ -n "$PGDATA" ] || {{ echo unknown; return; }}
    case $({{ touch -c "$PGDATA/pg_wal" && sync "$PGDATA/pg_wal"; }} 2>&1) in
        *Read-only* | *"Input/output error"* | *"I/O error"*) echo unwritable; return ;;
    esac
    cd "$PGDATA" || {{ echo unknown; return; }}
    set -- $(stat -f -c '%b %a %S %c %d' .) 0 0 0 0 0
    [ $(($1 && $2 * $3 < {FREE_BYTES_MIN} || $4 && !$5)) = 0 ] || {{ echo no_space; return; }}
    set -- base/*/pg_filenode.map
    [ -s global/pg_control ] && [ -e "$1" ] && [ -d pg_wal ] &&
        [ "$(wc -c <global/pg_filenode.map)" -ge 512 ] || {{ echo damaged; return; }}
    # This may run as root, who can read what the server cannot.
    for mode in $(stat -L -c %A . base global pg_wal global/pg_control global/pg_filenode.map); do
        case $mode in drwx* | -r*) ;; *) echo damaged; return ;; esac
    done
    {{ read -r pid; read -r _; read -r _; read -r port; read -r host; read -r _; read -r _
       read -r status; }} <postmaster.pid
    read -r _ program state _ <"/proc/${{pid:-0}}/stat"
    [ "$state" != T ] || {{ echo paused; return; }}
    [ -n "$pings" ] || {{ echo working; return; }}
    pg_isready -q -t 2 -h "${{host:-localhost}}" -p "$port" -U {ROLE} -d postgres
    code=$?
    [ $code != 0 ] || {{ echo working; return; }}
    case $program$state in "(postgres)"[!Z] | "(postmaster)"[!Z]) ;; *) echo down; return ;; esac
    [ "$status" != stopping ] || {{ echo unknown; return; }}
    # After a backend's crash, the file still says "ready", but the code is 1. A timeout gives 2.
    [ "$status" != ready ] || [ $code = 1 ] || {{ echo working; return; }}
    title=$(grep -lE '^postgres: (.*: )?startup' /proc/[0-9]*/cmdline | head -n 1)
    echo recovering "$(cut -d ' ' -f 10-15 "${{title%/*}}/stat")"  # its page faults and CPU time
}}
printf ' '
while read -r pings; do (examine) </dev/null 2>/dev/null; done
"""

# In the standby's container. The arguments are the data directory, the primary's host and port, and
# the standby's name. $6 is that directory's depth in the volume. The input is the password.

_OPTIONS = (
    "-c hot_standby=off",  # a hot standby stops replaying when max_connections is raised
    "-c fsync=on",
    f"-c listen_addresses= -c unix_socket_directories={RUN_DIRECTORY} -c ssl=off",
    "-c logging_collector=off -c external_pid_file=/dev/null",
    PLAIN_RECOVERY,
    "-c wal_retrieve_retry_interval=500 -c wal_receiver_status_interval=10s",
    f"-c wal_receiver_timeout={BULK_STALL_MS}",  # its own flushes count as the primary's silence
    "-c primary_slot_name=$name -c 'primary_conninfo=$login options=$timeout application_name=$name'",
)
_SERVER_FILES = (
    "PG_VERSION|current_logfiles|tablespace_map.*|backup_label.*|backup_manifest",
    "postmaster[.].*|standby[.]opts|promote|.*[.](signal|cube|tmp)",
)
# The user's own files in the primary's data directory, each as a hash, a path in hex and that path.
# Settings come last, because they may name the others.
_FILES = f"""
with recursive found (path, depth, is_directory, size) as (
    select '.', 0, true, 0::bigint
    union all
    select child, depth + 1, stat.isdir, stat.size
    from found, pg_ls_dir(case when is_directory then path end, true, false) name,
        concat(nullif(path || '/', './'), name) child, pg_stat_file(child, true) stat
    where depth < {DEPTH_MAX} and child !~ '[[:cntrl:]]|^({"|".join(_SERVER_FILES)})$'
        and not (stat.isdir and child ~ '^(base|global|pg_.*|lost[+]found)$')
        and current_setting('log_directory') not in
            (child, current_setting('data_directory') || '/' || child))
select encode(sha256(data), 'hex'), encode(convert_to(path, 'SQL_ASCII'), 'hex'), path
from (select path from found where not is_directory and size <= {FILE_BYTES_MAX}
        order by path like '%.conf' desc, depth, path limit {FILES_MAX}) files,
    pg_read_binary_file(path, 0, {FILE_BYTES_MAX}, true) data
where data is not null order by path like '%.conf', length(path) desc"""
# The same for the settings and certificates elsewhere in the volume, which the server needs to start.
_FILES_BESIDE = """
select encode(sha256(data), 'hex'), encode(convert_to(path, 'SQL_ASCII'), 'hex'), path
from (select sourcefile from pg_file_settings union select setting from pg_settings
        where name ~ '^(hba|ident)_file$' or name ~ '^ssl_.*_file$' and current_setting('ssl')::bool
    ) named (file), current_setting('data_directory') directory,
    regexp_replace(directory, '(/[^/]+){$depth}$', '/') root,
    concat(case when file ^@ root then repeat('../', $depth) || substr(file, length(root) + 1)
        when file ^@ '../' then file end) path,
    pg_read_binary_file(nullif(path, ''), 0, (pg_stat_file(nullif(path, ''), true)).size, true) data
where data is not null and not file ^@ (directory || '/')"""
# The settings on the primary's command line, quoted for the shell in which pg_ctl starts a server.
_COMMAND_LINE = """(select convert_to(string_agg(format('-c %s%s=%s%s', q, name,
        replace(setting, q, q || chr(92) || q || q), q), ' ' order by name), 'SQL_ASCII')
    from pg_settings, chr(39) q
    where source = 'command line' and name !~ '^recovery_target'
        or name in ('config_file', 'hba_file', 'ident_file'))"""
_STANDBY = f"""{CHOOSE_DATABASE}
set -eu
umask 077
run={RUN_DIRECTORY} name=$4 depth=$6 newline='
'
unset PGPASSWORD PGHOSTADDR PGSERVICE PGAPPNAME
# Without the timeout, a sender that writes to a dead host can block the primary's checkpoints.
timeout=-ctcp_user_timeout=10000
export PGDATA="$1" HOME=$run PGOPTIONS="{SESSION_OPTIONS} $timeout"
login="host=$2 port=$3 user={ROLE} passfile=$run/password connect_timeout=3"
login="$login client_encoding=SQL_ASCII"  # no conversion
read -r password
echo "*:*:*:*:$password" >$run/password.$$ && mv $run/password.$$ $run/password
ask() {{ LC_ALL=C psql -XqAtw -F ' ' -v ON_ERROR_STOP=1 -d "$login" -c "$1"; }}
probe() {{ ask ''; }}
# The choice is remembered, because each failed login is an error in the primary's log.
log_in() {{
    choose_database $(cat $run/database 2>/dev/null) postgres template1
    echo $PGDATABASE >$run/database
}}
# A pid file from another container says nothing about this one.
runs() {{ [ -e $run/started ] && pg_ctl status >/dev/null; }}
start() {{
    runs && return
    rm -f "$PGDATA/postmaster.pid"
    : >$run/started
    options=$(cat "$PGDATA/standby.opts")
    pg_ctl start -s -w -t "$1" -l {LOG_PIPE} -o "$options {" ".join(_OPTIONS)}" </dev/null >&2 || runs
}}
# Print the hash of the file $1 in the data directory, if it exists.
hash_of() {{ [ ! -f "$PGDATA/$1" ] || sha256sum <"$PGDATA/$1" | cut -c 1-64; }}
# Replace the file $1 with the result of the query $2, and keep its mode.
fetch() {{
    data=$(ask "select encode($2, 'base64')")
    path=$PGDATA/$1
    mkdir -p "${{path%/*}}"
    [ ! -f "$path" ] || cp -p "$path" "$path.cube"
    echo "$data" | base64 -d >"$path.cube"
    sync "$path.cube"
    mv "$path.cube" "$path"
}}
# WAL does not carry these files, so the promoted server would otherwise lose later changes.
copy_settings() {{
    log_in
    # The role may be unable to read beside the data directory.
    files=$([ $depth = 0 ] || ask "{_FILES_BESIDE}" 2>/dev/null || true; ask "{_FILES}")
    printf '%s\\n' "$files" | while read -r hash code file; do
        [ "$(hash_of "$file")" = "$hash" ] ||
            fetch "$file" "pg_read_binary_file(convert_from(decode('$code', 'hex'), 'SQL_ASCII'))"
    done
    for path in "$PGDATA"/*/*.conf; do  # include_dir would still read a file that was deleted
        case $files$newline in *" ${{path#"$PGDATA"/}}$newline"*) ;; *) rm -f "$path" ;; esac
    done
    [ "$(hash_of standby.opts)" = "$(ask "select encode(sha256({_COMMAND_LINE}), 'hex')")" ] ||
        fetch standby.opts "{_COMMAND_LINE}"
}}
"""
# $5 is not empty if the primary is running.
FOLLOW = f"""{_STANDBY}
[ -s "$PGDATA/global/pg_control" ] || {{ echo empty; exit; }}
[ -e "$PGDATA/standby.signal" ] || {{ echo promoted; exit; }}
condition=idle
[ ! -e $run/started ] || runs || condition=stopped  # it may fail again as soon as it has started
start 5 || condition=stopped
[ -n "$5" ] || {{ echo $condition; exit; }}
copy_settings
ask "select coalesce((select case when active then 'streaming' else '$condition' end
    from pg_replication_slots where slot_name = '$name' and wal_status <> 'lost'), 'lost')"
"""
_OLDEST_SEGMENT = """select min(substr(name, 9)) from pg_ls_dir('pg_wal', true, false) name
    where name ~ '^[0-9A-F]{24}$'"""
RESERVE = f"""{_STANDBY}
log_in
ask "select system_identifier, timeline_id, (select sum(pg_database_size(oid)) from pg_database)
    from pg_control_system(), pg_control_checkpoint()"
! runs || pg_ctl stop -s -w -m fast
rm -f $run/started {LAST_ERROR}
ask "select pg_drop_replication_slot(slot_name) from pg_replication_slots
    where slot_name = '$name'" >/dev/null
ask "select pg_create_physical_replication_slot('$name', true)" >/dev/null
ask "{_OLDEST_SEGMENT}"
ask "select convert_from(pg_read_binary_file('pg_wal/' || upper(lpad(to_hex(timeline_id), 8, '0'))
    || '.history', 0, 1000000, true), 'UTF8') from pg_control_checkpoint()"
"""
EXPLAIN = f"cat {LAST_ERROR} 2>/dev/null || echo 'its log gives no reason'"
CONTROL_DATA = f"{_STANDBY}LC_ALL=C pg_controldata || true"
# pg_rewind finds the changed pages in the copy's WAL, but wal_log_hints applies only from a server's
# next start. Until then, a page can gain an unlogged hint about a commit that came after the fork.
# Such a page is written after that commit, so removing every file that is as recent makes a rewind
# safe: pg_rewind fetches those whole. $5 has pg_waldump's options for starting at the fork.
FORGET_HINTS = f"""{_STANDBY}
export LC_ALL=C TZ=UTC
cd "$PGDATA"
pg_waldump --version >/dev/null
first=$(pg_waldump -p pg_wal -r Transaction $5 2>/dev/null | while read -r line; do
    case ${{line#*desc: }} in COMMIT* | ABORT_PREPARED*) echo "${{line#*desc: *[T:] }}"; break ;; esac
done)
recent=
if [ -n "$first" ]; then
    first_s=$(date -d "${{first%%.*}}" +%s)
    touch -d @$((first_s - {CLOCK_MARGIN_S})) $run/fork
    recent=$(for file in base/[0-9]*/[0-9]* global/[0-9]*; do
        [ "$file" -ot $run/fork ] || echo "$file"
    done)
fi
# This finishes any crash recovery, and records the setting that pg_rewind asks for.
rm -f postmaster.pid
postgres --single -F -c wal_log_hints=on template1 </dev/null >&2
echo "$recent" | while read -r file; do [ -z "$file" ] || rm -f "$file"; done
"""
# pg_rewind succeeds even if the primary lacks the WAL that the copy must replay next, as one that was
# seeded after the fork does. The label begins with "START WAL LOCATION: 0/3000028 (file NAME)".
REWIND = f"""{_STANDBY}
rm -f "$PGDATA/postmaster.pid"
log_in
PGOPTIONS='{SESSION_OPTIONS}' pg_rewind -D "$PGDATA" --source-server "$login" >&2
[ -e "$PGDATA/backup_label" ] || exit 0
first=$(head -n 1 "$PGDATA/backup_label" | cut -d '(' -f 2 | cut -c 14-29 | tr -cd 0-9A-F)
[ "$(ask "select ({_OLDEST_SEGMENT}) <= '$first'")" = t ] ||
    {{ echo 'the primary no longer has the WAL from before the fork' >&2; exit 1; }}
"""
ERASE = f"""{_STANDBY}
mkdir -p "$PGDATA"
rm -rf "$PGDATA"/* "$PGDATA"/.[!.]* "$PGDATA"/..?*
chmod 700 "$PGDATA"
"""
# $5 is an option that limits the rate, or empty.
SEED = f"""{_STANDBY}
LC_ALL=C exec pg_basebackup -w -P -d "$login" -D "$PGDATA" -S "$name" -c fast --no-manifest $5
"""
FINISH_FILL = f"""{_STANDBY}
copy_settings
rm -rf "$PGDATA"/pg_replslot/*
echo {ROLE} >"$PGDATA/standby.signal"
sync "$PGDATA/standby.signal" "$PGDATA"
"""
FIND_UNLOGGED = f"""{_STANDBY}
for file in "$PGDATA"/base/*/*_init; do [ ! -e "$file" ] || {{ echo {UNLOGGED}; break; }}; done
"""
FIND_BESIDE = f"""{_STANDBY}
[ $depth = 0 ] || {{ log_in && ask "{BESIDE.format(depth="$depth")}"; }}
"""
# $5 is the time limit in seconds. The server replays all of its WAL before it is promoted.
PROMOTE = f"""{_STANDBY}{STOP_WAITING}
trap '[ $? = 0 ] || runs || cat {LAST_ERROR} >&2 2>/dev/null' EXIT
[ -s "$PGDATA/global/pg_control" ] || {{ echo empty; exit; }}
if [ -e "$PGDATA/standby.signal" ]; then
    start "$5"
    pg_ctl promote -s -w -t "$5"
fi
! runs || pg_ctl stop -s -w -t "$5" -m fast
stop_waiting "$PGDATA/postgresql.auto.conf"
rm -f "$PGDATA/standby.opts" "$PGDATA/postmaster.pid"
echo promoted
"""

# In a helper container, with the volume at $0

# Remove what Cube has added to any database in the volume, so that it starts as a lone primary.
DETACH = f"""{STOP_WAITING}
find "$0" -maxdepth 4 -type f -name postgresql.auto.conf | while IFS= read -r file; do
    data=${{file%/*}}
    ! grep -q {PREFIX} "$file" || stop_waiting "$file" || exit
    rm -rf "$data"/pg_replslot/{PREFIX}*
    ! grep -qs '{GUEST}' "$data/pg_hba.conf" || rewrite "$data/pg_hba.conf" '*{GUEST}' '' || exit
    ! grep -qsx {ROLE} "$data/standby.signal" || rm -f "$data/standby.signal" "$data/standby.opts"
done
"""
GIVE = 'chown "$1" "$0"'
# Move the files of a base backup into the directory $1 of the volume, which belongs to $2.
ARRANGE = """
set -e
cd "$0"
if [ -n "$1" ]; then
    mkdir .data
    find . -mindepth 1 -maxdepth 1 ! -name .data -exec mv -t .data {} +
    mkdir -p "./$1"
    find . -path ./.data -prune -o -exec chown "$2" {} +
    mv -T .data "./$1"
fi
chown "$2" "./$1"
chmod 700 "./$1"
"""
# Add the files of the volume at $1 that do not match the pattern $2. Some may vanish meanwhile.
ADD_BESIDE = """
rsync -aHAXS --no-D --numeric-ids --ignore-existing --exclude="$2" "$1/" "$0/" || [ $? = 24 ]
"""
