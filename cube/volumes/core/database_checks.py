"""The scripts with which a restore test lets databases check their own data, and their results.

Each runs in every container of the copy that has a volume, because a spec need not show a server. It
exits with 0 if the data is sound, with DAMAGED after printing a fault, and otherwise does not apply.
Redis needs none, because it compares its checksums when it starts.
"""

import shlex

DAMAGED = 65
TIMEOUT_MS = 6 * 3_600_000

_CHECK_STATEMENTS = """
select concat('check table `', replace(table_schema, '`', '``'), '`.`',
    replace(table_name, '`', '``'), '`;')
from information_schema.tables
where table_type not like '%VIEW' and table_schema not in ('information_schema', 'performance_schema')
"""
# The official image of MySQL has no mysqlcheck. Each row of the report has a table, an operation, a
# level and a text.
MYSQL = f"""
client=$(command -v mariadb || command -v mysql) || exit 1
file=${{MARIADB_ROOT_PASSWORD_FILE:-$MYSQL_ROOT_PASSWORD_FILE}}
export MYSQL_PWD="${{MARIADB_ROOT_PASSWORD:-${{MYSQL_ROOT_PASSWORD:-$(cat "$file" 2>/dev/null)}}}}"
ask() {{
    printf '%s\\n' "$1" | "$client" --protocol=socket -h localhost -u root -N --raw --binary-mode \\
        --default-character-set=utf8mb4
}}
statements=$(ask {shlex.quote(_CHECK_STATEMENTS)} 2>/dev/null) || exit 1
report=$(ask "$statements" 2>&1) || {{ printf '%s\\n' "${{report##*ERROR }}"; exit {DAMAGED}; }}
faults=$(printf '%s\\n' "$report" | while IFS='\t' read -r table _ level text; do
    case $level in [Ee]rror) printf '%s\\n' "$table: $text" ;; esac
done)
[ -z "$faults" ] || {{ printf '%s\\n' "$faults"; exit {DAMAGED}; }}
"""

# Exit with 0 if the server accepts connections, and with RECOVERING while it replays its log.
RECOVERING = 75
ANSWER_TIMEOUT_MS = 10_000
ANSWERS = f"""
if command -v pg_isready >/dev/null; then
    pg_isready -q -U postgres  # any name will do, but the container's own user may have none
    code=$?
    [ $code != 1 ] || exit {RECOVERING}
    exit $code
fi
admin=$(command -v mariadb-admin || command -v mysqladmin) && exec "$admin" ping
"""
