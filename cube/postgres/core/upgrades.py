"""The decisions and the shell scripts of a major upgrade. See cube.data.deploys.major_upgrades.

The old server never runs on the volume itself, so the database can restart there at any moment. It
gets a duplicate in the directory WORK of the new copy, where the new image's pg_dumpall reaches it
through a socket.
"""

import posixpath
import re
import shlex
from collections.abc import Callable, Sequence
from typing import NamedTuple

from cube.data.specs.anonymous_volumes import clean_path, is_within
from cube.data.specs.databases import HOME, server_options
from cube.data.specs.project_files import MANIFEST
from cube.model.job import GroupSpec
from cube.model.storage.operations import DETAIL_CHARS_MAX
from cube.model.storage.volumes import volumes_of
from cube.postgres.core.scripts import SESSION_OPTIONS
from cube.postgres.core.servers import path_in_volume

WORK = ".cube-upgrade"
WAL_BYTES = 256 << 20  # max_wal_size while the data is loaded
DIRECTORIES_MAX = 20
_PATH = r"[^\x00-\x1f]{0,1024}"
_IMAGE = re.compile(
    rf"postgres \(PostgreSQL\) (\d{{1,3}}).*\n(\d{{1,10}}:\d{{1,10}})\n(/{_PATH})\n"
)
_DIRECTORY = re.compile(rf"^(\d{{1,3}})\S* (\d{{1,15}}) \./?({_PATH})$", re.MULTILINE)


class Image(NamedTuple):
    """The server in a task. `owner` is the `UID:GID` that runs it, and `directory` is its PGDATA.

    `path` is that directory's path in the database's volume, or None if it is elsewhere.
    """

    major: int
    owner: str
    directory: str
    path: str | None

    @property
    def mount_point(self) -> str:
        """Return where the volume should be mounted, as the official image's documentation says."""
        return HOME if self.directory == f"{HOME}/{self.major}/docker" else self.directory


class FoundDatabase(NamedTuple):
    major: int
    tables_bytes: int
    path: str  # in the volume


def image_of(output: str, mounted_at: str) -> Image | None:
    """Parse the output of DESCRIBE. Return None if the image is not like the official one."""
    if (found := _IMAGE.match(output)) is None:
        return None
    directory = posixpath.normpath(found[3])
    # The image may declare a VOLUME that hides a part of the database's volume.
    mounts = output[found.end() :].split()
    is_hidden = any(is_within(directory, [one]) for one in mounts if len(one) > len(mounted_at))
    path = None if is_hidden else path_in_volume(directory, mounted_at)
    return Image(int(found[1]), found[2], directory, path)


def databases_in(output: str) -> list[FoundDatabase]:
    """Parse the output of LOCATE."""
    return [
        FoundDatabase(int(major), int(size_kib) << 10, path)
        for major, size_kib, path in _DIRECTORY.findall(output)
    ]


def data_for(image: Image, output: str) -> FoundDatabase | None:
    """Return the directory in LOCATE's output that the image would use, or else the newest."""
    found = databases_in(output)
    return max(found, key=lambda one: (one.path == image.path, one.major), default=None)


def untrusted_roles(output: str, trusted: Sequence[str], hide: Callable[[str], str]) -> str:
    """List as many of the untrusted roles in the output of OWNERS as a failure has room for.

    A role is listed by its OID if `hide` redacts its name.
    """
    roles = (line.partition(" ") for line in output.splitlines())
    names = sorted(
        name if hide(name) == name else oid
        for oid, _, name in roles
        if oid not in trusted and name not in trusted
    )
    return f"{','.join(names)},"[:DETAIL_CHARS_MAX].rpartition(",")[0]


def changed_options(old: GroupSpec, new: GroupSpec) -> Sequence[str]:
    """Return the new server's options as one argument, or nothing if it keeps the old server's."""
    options = server_options(new)
    return [] if options is None or new.command == old.command else [shlex.join(options)]


def is_dropped(image: Image, group: GroupSpec, name: str, mounted_at: str) -> bool:
    """Return True for an anonymous volume that only the official images before 18 declare."""
    is_declared = name in volumes_of(group) or mounted_at in map(clean_path, group.docker.volumes)
    return not is_declared and image.major >= 18 and mounted_at != HOME


# In a helper container. Describe each data directory under $0/$1.
LOCATE = f"""
cd "$0/$1" || exit
find . -maxdepth 5 -path '*/global/pg_control' | head -n {DIRECTORIES_MAX} | while read -r file; do
    data=${{file%/global/*}}
    [ ! -f "$data/PG_VERSION" ] ||
        echo "$(head -c 4 "$data/PG_VERSION") $(du -sk "$data/base" | cut -f 1) $data"
done
"""

# In a helper container, with the current copy at $0/old and the new one at $0/new

_SERVER_FILES = """
base global pg_commit_ts pg_dynshmem pg_logical pg_multixact pg_notify pg_replslot pg_serial pg_snapshots
pg_stat pg_stat_tmp pg_subtrans pg_tblspc pg_twophase pg_wal pg_xact pg_xlog pg_clog PG_VERSION
postmaster.* backup_label* tablespace_map* current_logfiles standby.opts *.signal
"""
# Duplicate the data directory $1, and give the user's own files to the new one, $2, whose owner is $3.
DUPLICATE = f"""
set -e
for link in "$0/old/$1/pg_wal" "$0/old/$1"/pg_tblspc/*; do
    [ ! -L "$link" ] || {{ echo 'its WAL or a tablespace is outside the data directory' >&2; exit 1; }}
done
cd "$0/new"
chown --reference="$0/old" .
mkdir {WORK}
cp -a --reflink=auto "$0/old" {WORK}/volume
mv "{WORK}/volume/$1" {WORK}/old
if [ -n "$1" ]; then
    cp -alf {WORK}/volume/. .
    [ "${{1%/*}}" = "$1" ] || find "./${{1%/*}}" -maxdepth 0 -empty -delete
fi
mkdir -p "./$2"
for path in {WORK}/old/* {WORK}/old/.[!.]*; do
    case ${{path##*/}} in
    {MANIFEST}) cp -a "$path" .; continue ;;
    {"|".join(_SERVER_FILES.split())}) continue ;;
    esac
    if [ -e "$path" ] || [ -L "$path" ]; then cp -a "$path" "./$2"; fi
done
rm -rf {WORK}/old/postmaster.pid {WORK}/volume
echo 'local all all trust' >{WORK}/hba.conf
chown -hR --from="$(stat -c %u {WORK}/old)" "$3" .
chown -hR "$3" {WORK} "./$2"
chmod 700 {WORK} {WORK}/old "./$2"
"""
FINISH = f'rm -rf "$0/new/{WORK}" && sync -f "$0/new"'

# In the two tasks

DESCRIBE = """
postgres --version 2>/dev/null || exit 0
[ "$(id -u)" != 0 ] || user=postgres
echo "$(id -u $user):$(id -g $user)"
echo "$PGDATA"
cut -d ' ' -f 2 /proc/mounts
"""
MEASURE = 'du -sk "$PGDATA/base" 2>/dev/null | cut -f 1'
# Run the script $2 as the user $1, as the official image's entrypoint would.
AS_OWNER = """
owner=$1 script=$2
shift 2
[ -z "$POSTGRES_USER_FILE" ] || export POSTGRES_USER="$(cat "$POSTGRES_USER_FILE")"
[ "$(id -u)" = 0 ] || exec sh -c "$script" sh "$@"
exec "$(command -v su-exec || echo gosu)" "$owner" sh -c "$script" sh "$@"
"""
# No client reaches these servers, and they start no work of their own. FINISH flushes the copy.
_OPTIONS = (
    "-c listen_addresses= -c unix_socket_directories=$work",
    "-c log_destination=stderr -c log_statement=none -c lc_messages=C",
    "-c external_pid_file=/dev/null -c archive_mode=off -c synchronous_standby_names=",
    "-c max_worker_processes=0 -c autovacuum=off -c huge_pages=off -c shared_buffers=128MB",
    f"-c fsync=off -c full_page_writes=off -c max_wal_size={WAL_BYTES >> 20}MB",
)
# The roles that can act as the owner of an object without being superusers. pg_shdepend covers all
# databases, but omits predefined roles such as pg_monitor, to which their members can give objects.
OWNERS = """
with owners(owner) as (
    select refobjid from pg_shdepend where deptype = 'o' union select proowner from pg_proc
    union select relowner from pg_class union select typowner from pg_type
    union select oprowner from pg_operator)
select distinct r.oid || ' ' || case when r.rolname ~ '^[A-Za-z_][A-Za-z0-9_.@-]*$'
    then r.rolname::text else r.oid::text end
from owners join pg_roles o on o.oid = owner, pg_roles r
where not o.rolsuper and not r.rolsuper and pg_has_role(r.oid, o.oid, 'member');
"""
# An extension fills its own tables, so their rows may differ. But pg_dump can also leave them out.
_COUNTS = r"""
select format(
    case when oid in (select objid from pg_depend where classid = c.tableoid and deptype = 'e')
        then 'select true, %L from only %s limit 1' else 'select count(*), %L from only %s' end,
    format('%s in database %I', oid::regclass, current_database()), oid::regclass)
from pg_class c
where relkind = 'r' and relpersistence <> 't'
    and (relnamespace::regnamespace::text not in ('pg_catalog', 'information_schema')
        or relname = 'pg_largeobject_metadata')
\gexec
"""
# pg_dumpall skips closed databases. Open them, and print the statements that finish the new server.
_OPEN_DATABASES = r"""
select 'drop database postgres;' where 'postgres' not in (select datname from pg_database);
select format('alter database %I allow_connections false;', datname)
from pg_database where not datallowconn and datname <> 'template0';
select format('alter database %I allow_connections true', datname)
from pg_database where not datallowconn and datname <> 'template0' \gexec
"""
# Release 15.20 gives each column an option that its own pg_dump omits. That of 18.6 would keep it, and
# its server would reject the dump. The old server needs the option, so only pg_dump's query is changed.
_HIDE_INTERNAL_OPTIONS = r"""
set session_replication_role = replica;
select $$create function pg_catalog.array_to_string(text[], text) returns text strict language sql as
    $f$select coalesce(string_agg(o, $2), '') from unnest($1) o where o !~ '^pg_attver='$f$ $$
where exists (select from pg_attribute where attoptions::text like '%pg_attver=%') \gexec
"""
# $1 is the directory WORK. The old server has port 1, and the new one port 2.
_COMMON = f"""
set -e
work=$1
unset PGHOSTADDR PGSERVICE
export PGHOST="$work" PGUSER="${{POSTGRES_USER:-postgres}}" PGDATABASE=template1 LC_MESSAGES=C
export PGOPTIONS='{SESSION_OPTIONS}'
options=$(cut -s -d ' ' -f 2- "$work/old/postmaster.opts" 2>/dev/null) || true
private="-c hba_file=$work/hba.conf -c logging_collector=off"
fail() {{ echo "ERROR: $1" >&2; exit 1; }}
sql() {{ psql -XqAtw -v ON_ERROR_STOP=1 "$@"; }}
# Start a server with port $1 in the directory $2, with the further options $3.
start() {{
    pg_ctl start -s -w -t 86400 -D "$2" -l "$work/log$1" </dev/null >/dev/null 2>&1 \\
        -o "$options -p $1 -D '$2' {" ".join(_OPTIONS)} $3" && return
    while read -r line; do
        case $line in *unrecognized* | *"could not open"* | *"invalid value"* | *FATAL:* | *PANIC:*)
            fail "${{line#*:  }}" ;;
        esac
    done <"$work/log$1"
    tail -n 1 "$work/log$1" >&2
    exit 1
}}
# Run the standard input in each database of the server with port $1.
everywhere() {{
    cat >"$work/query"
    while IFS= read -r name; do PGDATABASE=$name sql -p "$1" <"$work/query"; done <"$work/databases"
}}
"""
# Print OWNERS. This must not touch users' tables, because even planning a query can run a function.
START_OLD = f"""{_COMMON}
printf %s "$options" >"$work/options"
start 1 "$work/old" "$private -c ssl=off -c data_directory=$work/old"
sql -p 1 >"$work/afterwards" <<'END'{_OPEN_DATABASES}END
sql -p 1 -c "select datname from pg_database where datname <> 'template0'" >"$work/databases"
everywhere 1 >"$work/owners" <<'END'{OWNERS}END
sort -u "$work/owners"
"""
# $2, if given, replaces the old server's options. Print a table whose number of rows differs, if any.
TRANSFER = f"""{_COMMON}
options=${{2-$(cat "$work/options")}}
template() {{ sql -p 1 -c "select $1 from pg_database where datname = 'template0'"; }}
if ! id -un >/dev/null 2>&1; then  # initdb needs a name for the user
    echo "postgres:x:$(id -u):$(id -g)::/:/bin/false" >"$work/passwd"
    export NSS_WRAPPER_PASSWD="$work/passwd" NSS_WRAPPER_GROUP=/etc/group LD_PRELOAD=libnss_wrapper.so
fi
[ -z "$(sql -p 1 -c 'select 1 from pg_prepared_xacts')" ] ||
    fail 'a dump would lose the transactions in pg_prepared_xacts; commit or roll them back first'
everywhere 1 >"$work/rows1" <<'END'{_HIDE_INTERNAL_OPTIONS}{_COUNTS}END
PGUSER=$(sql -p 1 -c 'select rolname from pg_roles where oid = 10')
role=$(sql -p 1 -c 'select quote_ident(current_user)')
eval "set -- $POSTGRES_INITDB_ARGS"
initdb --data-checksums "$@" -N -A reject -D "$work/new" -U "$PGUSER" >/dev/null 2>"$work/errors" \\
    -E "$(template 'pg_encoding_to_char(encoding)')" \\
    --lc-collate "$(template datcollate)" --lc-ctype "$(template datctype)" || {{
    [ $# = 0 ] || fail 'initdb has rejected the locale or POSTGRES_INITDB_ARGS'  # it would quote them
    cat "$work/errors" >&2
    exit 1
}}
for path in "$work"/new/*; do
    [ -e "$PGDATA/${{path##*/}}" ] || [ -L "$PGDATA/${{path##*/}}" ] || mv "$path" "$PGDATA"
done
# Try the user's own pg_hba.conf and paths. A log directory in another volume is read-only here.
logs=$(eval "postgres -C log_directory $options" 2>/dev/null) || true
start 2 "$PGDATA" "$([ ! -d "$logs" ] || echo -c logging_collector=off)"
pg_ctl stop -s -w -m fast
start 2 "$PGDATA" "$private"
# Without --clean, the databases postgres and template1 would lose their settings and privileges.
{{ pg_dumpall -w -p 1 --clean --if-exists --no-sync && : >"$work/dumped"; }} | {{
    while IFS= read -r line && [ "$line" != "CREATE ROLE $role;" ]; do
        [ "$line" = "DROP ROLE IF EXISTS $role;" ] || printf '%s\\n' "$line"
    done
    cat
}} | sql -p 2 -d postgres -v VERBOSITY=terse >/dev/null
[ -e "$work/dumped" ]
everywhere 2 >"$work/rows2" <<'END'{_COUNTS}END
vacuumdb -q -w -p 2 --all --analyze-only
sql -p 2 <"$work/afterwards"
pg_ctl stop -s -w -t 86400 -m fast
rm -f "$PGDATA/postmaster.opts"
# What remains are the lines that only the old server has printed.
LC_ALL=C sort "$work/rows1" "$work/rows2" "$work/rows2" | uniq -u | head -n 1 | cut -d '|' -f 2-
"""
STOP_OLD = 'pg_ctl stop -s -w -m immediate -D "$1/old"'
