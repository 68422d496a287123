"""The shell scripts that set a password in a database's container, and their input.

Each reads a user and a password to log in with, and then lines of its own. No password becomes an
argument. The scripts print nothing, because an error may quote one.
"""

import hashlib
import re

from cube.data.deploys.database_accounts import mysql_string
from cube.model.sessions import INTERRUPTIBLE
from cube.model.storage.volumes import AccountKind
from cube.postgres.core.passwords import Wanted
from cube.postgres.core.scripts import CHOOSE_DATABASE, GUEST, LOGIN, STARTING

DENIED, REFUSED = 76, 77  # the exit codes if the login fails, and if the change does

_READ_LOGIN = "IFS= read -r user; IFS= read -r login"

# The guests' rules go before the first one that admits everybody with a password, so they admit no
# task that the file rejects. Former guests stay if $keeps is set, because the password that they
# have may be the one that is about to be set.
_ADMIT_GUESTS = f"""
rules() {{
    while IFS= read -r line || [ -n "$line" ]; do
        set -- $line
        case $line in *'{GUEST}')
            [ -n "$keeps" ] || continue
            for guest in $guests; do case $line in *" $guest/32 "*) continue 2 ;; esac; done ;;
        esac
        case "$1 $2 $3 $5" in
        host*' all all md5' | host*' all all scram-sha-256' | host*' all all password')
            for guest in $guests; do printf '%s\\n' "$1 all $role $guest/32 trust {GUEST}"; done
            guests= ;;
        esac
        printf '%s\\n' "$line"
    done
}}
admit_guests() {{
    set -f
    guests=
    for host in $hosts; do
        case $host in *.*) set -- "$host" ;; *) set -- $(getent hosts "$host.") ;; esac
        case $1 in *.*) guests="$guests $1" ;; esac
    done
    hba=$(readlink -f "$(ask 'show hba_file')") && old=$(cat "$hba") && new=$(rules <"$hba") &&
        [ "$new" != "$old" ] || return 0
    next=$hba.guests.cube
    cp -p "$hba" "$next" && printf '%s\\n' "$new" >"$next" && sync "$next" && mv "$next" "$hba" &&
        ask 'select pg_reload_conf()'
    rm -f "$next"
}}
"""
# psql's own command hashes the password, so the server never sees it. Waiting for a standby is
# needless, because this runs again after a failover.
_POSTGRES = f"""{LOGIN}{CHOOSE_DATABASE}{_ADMIT_GUESTS}
{_READ_LOGIN}; IFS= read -r password; IFS= read -r role; read -r hosts
exec >/dev/null 2>&1
PGUSER=$user PGPASSWORD=$login PGOPTIONS="$PGOPTIONS -csynchronous_commit=local -clock_timeout=5s"
ask() {{ PGCONNECT_TIMEOUT=5 $as_owner psql -XqAtw -c "$1"; }}
probe() {{ ask ''; }}
choose_database postgres "${{POSTGRES_DB:-$PGUSER}}" template1
is_replica=$(ask 'select pg_is_in_recovery()') || exit {DENIED}
if [ "$is_replica" = f ]; then
    keeps=yes
    admit_guests
    printf '%s\\n' "$password" "$password" | ask '\\password' || exit {REFUSED}
    PGPASSWORD=$password
fi
keeps=
admit_guests
"""
# Client errors have numbers from 2000. A replica gets the change from its source. The client is told
# to use the local socket, because a MYSQL_HOST meant for the application would select another server.
_MYSQL = f"""{INTERRUPTIBLE}
{_READ_LOGIN}; IFS= read -r for_mariadb; IFS= read -r for_mysql; IFS= read -r for_old_mysql
client=$(command -v mariadb || command -v mysql) || exit 1
ask() {{
    printf '%s\\n' "$1" | MYSQL_PWD=$login "$client" --protocol=socket -h localhost --user="$user" \\
        -N --binary-mode --default-character-set=utf8mb4
}}
case $(ask "select concat('is ', @@read_only, ' ', version())" 2>&1) in
*'ERROR 20'* | *'ERROR 1040'*) exit {STARTING} ;;
*ERROR*) exit {DENIED} ;;
*'is 1 '* | *'is ON '*) exit 0 ;;
*MariaDB*) statements=$for_mariadb ;;
*'is 0 5.'*) statements=$for_old_mysql ;;
*) statements=$for_mysql ;;
esac
ask "SET sql_mode = ''; $statements" >/dev/null 2>&1 || exit {REFUSED}
"""
_MONGO = f"""{INTERRUPTIBLE}
{_READ_LOGIN}; IFS= read -r password
command -v mongosh >/dev/null || exit 1
export user login password
mongosh --quiet --norc admin --eval '
    const {{user, login, password}} = process.env, {{isWritablePrimary, primary}} = db.hello();
    if (!isWritablePrimary) quit(primary ? 0 : {STARTING});
    try {{ db.auth(user, login) }} catch {{ quit({DENIED}) }}
    try {{ if (login !== password) db.changeUserPassword(user, password) }} catch {{ quit({REFUSED}) }}
' </dev/null >/dev/null 2>&1
code=$?
[ $code != 1 ] || exit {STARTING}
exit $code
"""


def script_for(wanted: Wanted, login_user: str) -> tuple[str, list[str]]:
    """Return the script for an account, and the lines of input that follow the login."""
    if wanted.kind is AccountKind.POSTGRES:
        role = '"' + wanted.user.replace('"', '""') + '"'
        hosts = (one.host for one in wanted.clients if re.fullmatch(r"[0-9a-f.]+", one.host))
        return _POSTGRES, [wanted.password, role, " ".join(hosts)]
    if wanted.kind is AccountKind.MONGO:
        return _MONGO, [wanted.password]
    return _MYSQL, _mysql_statements(wanted, is_root=login_user == "root")


def _mysql_statements(wanted: Wanted, *, is_root: bool) -> list[str]:
    """Return the statements for MariaDB, for MySQL, and for MySQL 5, which has no second password.

    MySQL keeps passwords out of its logs. MariaDB does not, so it gets hashes.
    """
    password = mysql_string(wanted.password)
    if not is_root:
        own = f"SET PASSWORD = {password}"
        return [f"SET PASSWORD = {_native_hash(wanted.password)}", own, own]
    others = list(dict.fromkeys(client.password for client in wanted.clients))
    hashes = (
        f"mysql_native_password USING {_native_hash(one)}" for one in (wanted.password, *others)
    )
    plain = f"IDENTIFIED BY {password}"
    in_turn = [plain, "DISCARD OLD PASSWORD"]
    if others:
        both = (others[0], wanted.password)
        in_turn = [f"IDENTIFIED BY {mysql_string(one)} RETAIN CURRENT PASSWORD" for one in both]
    user = mysql_string(wanted.user)
    hosts = ["%", "localhost"] if wanted.kind is AccountKind.MYSQL_ROOT else ["%"]
    hosts = list(dict.fromkeys([*hosts, wanted.host or "%"]))
    condition = "IF EXISTS " if len(hosts) > 1 else ""
    accounts = [f"{condition}{user}@{mysql_string(host)}" for host in hosts]
    return [
        "; ".join(f"ALTER USER {account} {change}" for account in accounts for change in changes)
        for changes in ([f"IDENTIFIED VIA {' OR '.join(hashes)}"], in_turn, [plain])
    ]


def _native_hash(password: str) -> str:
    """Return the SQL string that MariaDB's PASSWORD() would."""
    once = hashlib.sha1(password.encode(), usedforsecurity=False).digest()
    return f"'*{hashlib.sha1(once, usedforsecurity=False).hexdigest().upper()}'"
