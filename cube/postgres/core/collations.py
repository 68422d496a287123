"""Detect and repair PostgreSQL's mismatch of collation versions.

A new image may bring a C library or ICU that sorts text differently, which corrupts indexes. The
server records their versions in pg_collation, and from PostgreSQL 15 also in pg_database, but only
warns in its log. See the notes on ALTER COLLATION in its manual.
"""

import shlex
from collections.abc import Container

from cube.model.cluster import ClusterState
from cube.model.job import GroupSpec
from cube.model.servers import CollationKind
from cube.model.task import Task
from cube.postgres.core.scripts import CHOOSE_DATABASE, LOGIN

# musl has no versions, so a change between Alpine and Debian has a null on one side. Before
# PostgreSQL 15, the row that initdb imported for a database's locale has the version.
QUERY = f"""
select current_setting('server_version_num')::int >= 150000 as has_versions \\gset
\\if :has_versions
select '{CollationKind.DATABASE}' from pg_database where datname = current_database()
    and datcollversion is distinct from pg_database_collation_actual_version(oid);
\\endif
select '{CollationKind.NAMED}' from pg_collation c
where case when collversion is not null and (
        oid in (select refobjid from pg_depend where refclassid = 'pg_collation'::regclass)
        or not :'has_versions' and collprovider = 'c' and translate(lower(collcollate), '-', '') = (
            select translate(lower(datcollate), '-', '') from pg_database
            where datname = current_database()))
    then collversion is distinct from pg_collation_actual_version(oid) end limit 1;
"""
_DATABASES = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"
# Run the query $1 in each database. A database may be dropped meanwhile.
CHECK = f"""{LOGIN}{CHOOSE_DATABASE}
export PGCONNECT_TIMEOUT=5
probe() {{ $as_owner psql -Xw; }}
choose_database postgres "${{POSTGRES_DB:-$PGUSER}}" template1
names=$($as_owner psql -XAtw -c '{_DATABASES}') || exit
printf '%s\\n' "$names" | while IFS= read -r PGDATABASE; do
    printf %s "$1" | $as_owner psql -XqAtw 2>/dev/null || true
done
"""

# These do what REFRESH VERSION does, which refuses a version that is null on one side.
_REFRESH = {
    CollationKind.NAMED: (
        f'psql -Atd template1 -c "{_DATABASES}" | while read -r db; do PGDATABASE=$db psql -c "UPDATE '
        'pg_collation SET collversion = pg_collation_actual_version(oid) WHERE collversion IS NOT NULL"'
        "; done"
    ),
    CollationKind.DATABASE: (
        'psql -d template1 -c "UPDATE pg_database SET datcollversion = '
        'pg_database_collation_actual_version(oid) WHERE datallowconn"'
    ),
}


def stale_collations(state: ClusterState, task: Task) -> tuple[CollationKind, ...]:
    """Return the last mismatches reported for a task's slot, which outlast a restart."""
    reports = (
        (other.fence, other.stale_collations)
        for other in state.tasks_of_job(task.job_id)
        if (other.group, other.slot) == (task.group, task.slot)
        if other.stale_collations is not None
    )
    return max(reports, default=(0, ()))[1]


def remedy(group: GroupSpec, kinds: Container[CollationKind]) -> str:
    """Return a command for the server's container that rebuilds all indexes, then records that.

    It names no user or database, because viewers may not read the variables that have them.
    """
    user = "${POSTGRES_USER:-postgres}"
    if "POSTGRES_USER_FILE" in group.env:
        user = "$(cat $POSTGRES_USER_FILE)"
    steps = [f'export PGUSER="{user}" PGOPTIONS=-csearch_path=', "reindexdb --all"]
    steps += [step for kind, step in _REFRESH.items() if kind in kinds]
    return shlex.join(("sh", "-c", " && ".join(steps)))
