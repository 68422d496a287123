"""The scripts with which a restore test lets databases check their own data, and their results.

Each runs in every container of the copy that has a volume, because a spec need not show a server. It
exits with 0 if the data is sound, with DAMAGED after printing a fault, and otherwise does not apply.
Redis needs none, because it compares its checksums when it starts.
"""

DAMAGED = 65
TIMEOUT_MS = 6 * 3_600_000

# mysqlcheck exits with 0 even if a table is corrupt. Newer images admit root through the socket.
MYSQL = f"""
check=$(command -v mariadb-check || command -v mysqlcheck) || exit 1
file=${{MARIADB_ROOT_PASSWORD_FILE:-$MYSQL_ROOT_PASSWORD_FILE}}
export MYSQL_PWD="${{MARIADB_ROOT_PASSWORD:-${{MYSQL_ROOT_PASSWORD:-$(cat "$file" 2>/dev/null)}}}}"
"$check" -u root --silent mysql db >/dev/null 2>&1 || exit 1
if report=$("$check" -u root --silent --all-databases 2>&1); then
    case $report in *[Ee]'rror    :'*) ;; *) exit 0 ;; esac
fi
printf '%s\\n' "$report" | while read -r line; do
    case $line in
    [Ee]'rror    :'*) printf '%s\\n' "$table: ${{line#*: }}" ;;
    *' : '*) ;;
    *[Ee]rror*) printf '%s\\n' "$line" ;;
    *) table=$line ;;
    esac
done
exit {DAMAGED}
"""

# Exit with 0 if the server accepts connections, and with RECOVERING while it replays its log.
RECOVERING = 75
ANSWER_TIMEOUT_MS = 10_000
ANSWERS = f"""
if command -v pg_isready >/dev/null; then
    pg_isready -q
    code=$?
    [ $code != 1 ] || exit {RECOVERING}
    exit $code
fi
admin=$(command -v mariadb-admin || command -v mysqladmin) && exec "$admin" ping
"""
