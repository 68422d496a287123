"""Images for the stacks, with the volumes, users and start-up of the official images."""

from typing import Any

from tests.application import base_images
from tests.application.base_images import ENVIRONMENT, BaseImage

_MONGODB = """
cache=$HOME/.cache/cube-tests
[ -e "$cache/mongodb" ] || "$cache/micromamba/bin/micromamba" create --quiet --yes \
  --root-prefix "$cache/micromamba" --prefix "$cache/mongodb" \
  --override-channels --channel conda-forge mongodb=8
mkdir -p opt/mongo/{bin,lib}
cp "$cache/mongodb/bin/mongod" opt/mongo/bin
cp -L $(ldd "$cache/mongodb/bin/mongod" | grep -o "$cache/[^ ]*") opt/mongo/lib
"""
_WORDPRESS = """
mkdir -p usr/src run/php
chroot . cp -rL /usr/share/wordpress /usr/src || true  # some links lead to optional packages
chroot . cp -rL /var/lib/wordpress/wp-content /usr/src/wordpress || true
printf 'extension=%s\\n' mysqlnd mysqli ctype xml >etc/php/8.2/fpm/php.ini
printf '%s\\n' [global] error_log=/proc/self/fd/2 [www] user=www-data group=www-data listen=9000 \
  pm=static pm.max_children=3 clear_env=no >etc/php/8.2/fpm/php-fpm.conf
cat >usr/src/wordpress/wp-config.php <<'END'
<?php
foreach (['NAME', 'USER', 'PASSWORD', 'HOST'] as $key) define("DB_$key", getenv("WORDPRESS_DB_$key"));
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';
END
"""
_START_WORDPRESS = """
[ -e index.php ] || { cp -rn /usr/src/wordpress/. .; chown -R www-data: .; }
exec php-fpm8.2 -F
"""
START_MARIADB = """
mkdir -p /run/mysqld; chown -R mysql: /var/lib/mysql /run/mysqld; : >/tmp/first.sql
if [ ! -d /var/lib/mysql/mysql ]; then
  mariadb-install-db --no-defaults --user=mysql --datadir=/var/lib/mysql --skip-test-db --force
  echo "create database $MYSQL_DATABASE;
    grant all on $MYSQL_DATABASE.* to $MYSQL_USER identified by '$MYSQL_PASSWORD';" >/tmp/first.sql
fi
exec gosu mysql mariadbd --no-defaults --datadir=/var/lib/mysql --skip-name-resolve \
  --init-file=/tmp/first.sql "$@"
"""
_START_REDIS = """
if [ "$1" = redis-server ]; then chown -R redis .; exec gosu redis "$@" --protected-mode no; fi
exec "$@"
"""
_START_ZOOKEEPER = """
echo "$ZOO_MY_ID" >/data/myid
printf '%s\\n' dataDir=/data tickTime=2000 initLimit=5 syncLimit=2 admin.enableServer=false \
  $ZOO_SERVERS >/tmp/zoo.cfg
exec /usr/lib/jvm/default-java/bin/java -Xmx128m -XX:TieredStopAtLevel=1 \
  -cp /usr/share/java/zookeeper.jar org.apache.zookeeper.server.quorum.QuorumPeerMain /tmp/zoo.cfg
"""


def image_with(packages: str, volume: str = "", setup: str = "", **config: Any) -> BaseImage:
    """Describe an image that has the packages and busybox's commands."""
    setup += """
    for name in $(bin/busybox --list); do
      [ -e "bin/$name" ] || [ -e "usr/bin/$name" ] || ln -sf /bin/busybox "usr/bin/$name"
    done
    """
    if volume:
        setup += f"install -d -m 1777 .{volume}"
        config["Volumes"] = {volume: {}}
    return BaseImage(("busybox-static", "bash", "netbase", *packages.split()), config, setup)


def entrypoint(script: str) -> list[str]:
    return ["bash", "-ec", script, "entrypoint"]


IMAGES = base_images.IMAGES | {
    "real/python:latest": image_with(
        "python3-celery python3-redis python3-pymongo python3-kazoo python3-psycopg2"
    ),
    "real/etcd:latest": image_with("etcd-server etcd-client"),
    "real/haproxy:latest": image_with("haproxy"),
    "real/mariadb:latest": image_with(
        "mariadb-server gosu sed grep", "/var/lib/mysql", Entrypoint=entrypoint(START_MARIADB)
    ),
    "real/mongo:latest": image_with("", "/data/db", _MONGODB, Entrypoint=["/opt/mongo/bin/mongod"]),
    "real/nats:latest": image_with("nats-server", Entrypoint=["nats-server"]),
    "real/node-exporter:latest": image_with(
        "prometheus-node-exporter", Entrypoint=["prometheus-node-exporter"]
    ),
    "real/prometheus:latest": image_with(
        "prometheus",
        "/prometheus",
        User="65534",
        Entrypoint=["prometheus"],
        Cmd=["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"],
    ),
    "real/rabbitmq:latest": image_with(
        "rabbitmq-server sed grep hostname",
        "/var/lib/rabbitmq",
        Env=[*ENVIRONMENT, "HOME=/var/lib/rabbitmq", "RABBITMQ_LOGS=-"],
        Cmd=["/usr/lib/rabbitmq/bin/rabbitmq-server"],
    ),
    "real/redis:latest": image_with(
        "redis-server redis-sentinel gosu",
        "/data",
        WorkingDir="/data",
        Entrypoint=entrypoint(_START_REDIS),
    ),
    "real/wordpress:latest": image_with(
        "php8.2-fpm php8.2-mysql php8.2-xml wordpress wordpress-theme-twentytwentythree",
        "/var/www/html",
        _WORDPRESS,
        WorkingDir="/var/www/html",
        StopSignal="SIGQUIT",
        Entrypoint=entrypoint(_START_WORDPRESS),
    ),
    "real/zookeeper:latest": image_with(
        "zookeeper", "/data", Entrypoint=entrypoint(_START_ZOOKEEPER)
    ),
}
