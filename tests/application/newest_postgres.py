"""Build an image with conda-forge's PostgreSQL 18, laid out like the official one for that version.

It follows the Alpine variant in docker-library/postgres: BusyBox provides the shell and all basic
commands, the server's user is 70, and the entrypoint refuses to start beside an older database.
"""

from tests.application.base_images import ENVIRONMENT, BaseImage, _cached

NEWEST, VOLUME_PATH = "base/postgres:18", "/var/lib/postgresql"
_SETUP = r"""
cache=~/.cache/cube-tests/micromamba
$cache/bin/micromamba create --quiet --yes --always-copy --root-prefix $cache --prefix "$PWD/opt/pg" \
    --relocate-prefix /opt/pg --override-channels --channel conda-forge postgresql=18
rm -rf opt/pg/{include,conda-meta,man} opt/pg/share/{doc,man,terminfo}
mv "$(find bin usr/bin -name busybox)" $(find usr/sbin -name gosu) usr/local/bin
rm -rf bin/* usr/bin/* sbin/* usr/sbin/*
for name in $(usr/local/bin/busybox --list); do ln -s /usr/local/bin/busybox "bin/$name"; done
sed -i 's|^postgres:.*|postgres:x:70:70::/var/lib/postgresql:/bin/sh|' etc/passwd
sed -i 's|^postgres:.*|postgres:x:70:|' etc/group
install -d -o 70 -g 70 -m 1777 var/lib/postgresql
install -d -o 70 -g 70 -m 3777 run/postgresql
cat >usr/local/bin/docker-entrypoint.sh <<'END'
#!/bin/sh
set -eu
case $1 in -*) set -- postgres "$@" ;; esac
[ "$1" = postgres ] || exec "$@"
mkdir -p "$PGDATA"
chmod 700 "$PGDATA" || :
if [ "$(id -u)" = 0 ]; then
    chown -R postgres "$PGDATA"
    exec gosu postgres "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    home=/var/lib/postgresql user=${POSTGRES_USER:-postgres}
    if [ "$PGDATA" = "$home/$PG_MAJOR/docker" ]; then
        for old in $home $home/data $home/*/docker; do
            [ ! -s "$old/PG_VERSION" ] || { echo "Error: there is older data in $old" >&2; exit 1; }
        done
        ! grep -q " $home/data " /proc/self/mountinfo || { echo "Error: unused mount" >&2; exit 1; }
    fi
    echo "$POSTGRES_PASSWORD" |
        initdb --username "$user" --pwfile /proc/self/fd/0 ${POSTGRES_INITDB_ARGS:-}
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
    pg_ctl --wait --options "-c listen_addresses=''" start
    [ "${POSTGRES_DB:-$user}" = postgres ] || createdb --username "$user" "${POSTGRES_DB:-$user}"
    pg_ctl --wait --mode fast stop
fi
exec "$@"
END
chmod +x usr/local/bin/docker-entrypoint.sh
"""
IMAGES = {
    NEWEST: BaseImage(
        ("busybox-static", "gosu"),
        {
            "Env": [
                "PATH=/opt/pg/bin:/usr/local/bin:/bin",
                ENVIRONMENT[1],
                "PG_MAJOR=18",
                f"PGDATA={VOLUME_PATH}/18/docker",
            ],
            "Volumes": {VOLUME_PATH: {}},
            "StopSignal": "SIGINT",
            "Entrypoint": ["docker-entrypoint.sh"],
            "Cmd": ["postgres"],
        },
        _SETUP,
    )
}

if __name__ == "__main__":  # .ci/install fills the cache, so that no test has to wait for it
    _cached(NEWEST, IMAGES[NEWEST])
