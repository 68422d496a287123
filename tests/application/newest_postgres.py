"""Build an image with conda-forge's PostgreSQL 18, laid out like the official one for that version.

As in the official image's Alpine variant, BusyBox provides the shell and all basic commands.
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
mkdir -p var/lib/postgresql
chown 999:999 var/lib/postgresql
cat >usr/local/bin/postgres-entrypoint <<'END'
#!/bin/sh
set -eu
[ "$1" = postgres ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA"
    chown -R postgres:postgres "$PGDATA"
    chmod 700 "$PGDATA"
    exec gosu postgres "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" | initdb --username "$POSTGRES_USER" --pwfile /proc/self/fd/0
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
    pg_ctl --wait --options "-c listen_addresses=''" start
    createdb --username "$POSTGRES_USER" "$POSTGRES_USER"
    pg_ctl --wait --mode fast stop
fi
exec "$@"
END
chmod +x usr/local/bin/postgres-entrypoint
"""
IMAGES = {
    NEWEST: BaseImage(
        ("busybox-static", "gosu"),
        {
            "Env": [
                "PATH=/opt/pg/bin:/usr/local/bin:/bin",
                ENVIRONMENT[1],
                f"PGDATA={VOLUME_PATH}/18/docker",
            ],
            "Volumes": {VOLUME_PATH: {}},
            "StopSignal": "SIGINT",
            "Entrypoint": ["postgres-entrypoint"],
            "Cmd": ["postgres"],
        },
        _SETUP,
    )
}

if __name__ == "__main__":  # .ci/install fills the cache, so that no test has to wait for it
    _cached(NEWEST, IMAGES[NEWEST])
