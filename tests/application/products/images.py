"""Images of the products, with the paths, users and volumes of the official images."""

from tests.application import base_images
from tests.application.base_images import ENVIRONMENT, _cached
from tests.campaigns.software.images import START_MARIADB, entrypoint, image_with

GITEA = "product/gitea:1"
MARIADB = "product/mariadb:10"
MEDIAWIKI = "product/mediawiki:1"

_MEDIAWIKI = r"""
wiki=usr/share/mediawiki
rm -rf var/www/html $wiki/{LocalSettings.php,cache,images,extensions,extensions-core}
find $wiki -path '*/i18n/*' -name '*.json' ! -name en.json -delete
chroot . cp -rL /$wiki /var/www/html || true  # some links lead to optional packages
rm -rf $wiki usr/share/apache2
install -d -o 33 -g 33 var/www/html/{cache,extensions,images} var/cache/mediawiki
ln -sf php8.2 usr/bin/php
{
  printf 'extension=%s\n' mysqlnd mysqli ctype iconv fileinfo intl mbstring xml dom xmlreader apcu
  echo zend_extension=opcache
} | tee etc/php/8.2/cli/php.ini >etc/php/8.2/apache2/php.ini
cat >etc/apache2/apache2.conf <<'END'
LoadModule mpm_prefork_module /usr/lib/apache2/modules/mod_mpm_prefork.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule mime_module /usr/lib/apache2/modules/mod_mime.so
LoadModule dir_module /usr/lib/apache2/modules/mod_dir.so
LoadModule php_module /usr/lib/apache2/modules/libphp8.2.so
ServerName localhost
Listen 80
User www-data
Group www-data
PidFile /run/apache2.pid
ErrorLog /proc/self/fd/2
TypesConfig /etc/mime.types
DocumentRoot /var/www/html
DirectoryIndex index.php
AddHandler application/x-httpd-php .php
END
"""
_GITEA = """
cp ~/.cache/cube-tests/gitea/bin/gitea usr/local/bin  # see scripts/tools/conda-programs
rm -f usr/bin/{scalar,git-shell} usr/lib/git-core/{scalar,git-{daemon,http-*,imap-send,shell}}
mkdir -p run/sshd data
echo 'git:*:1000:1000::/data/git:/bin/bash' >>etc/passwd
echo 'sshd:*:100:100::/run/sshd:/bin/false' >>etc/passwd
echo 'git:x:1000:' >>etc/group
"""
_START_GITEA = """
install -d -o git -g git /data/gitea{,/conf} /data/git
install -d -o git -g git -m 700 /data/git/.ssh
[ -e /data/gitea/conf/app.ini ] || gosu git tee /data/gitea/conf/app.ini >/dev/null <<END
[repository]
ROOT = /data/git/repositories
[server]
APP_DATA_PATH = /data/gitea
[log]
ROOT_PATH = /data/gitea/log
[security]
INSTALL_LOCK = true
[cron.update_checker]
ENABLED = false
[database]
PATH = /data/gitea/gitea.db
$(env | sed -n s/^GITEA__database__//p)
END
mkdir -p /data/ssh
[ -e /data/ssh/key ] || ssh-keygen -q -t ed25519 -N '' -f /data/ssh/key
/usr/sbin/sshd -f /dev/null -h /data/ssh/key -o SetEnv=GITEA_CUSTOM=/data/gitea
cd /data/gitea
exec gosu git gitea web
"""

IMAGES = base_images.IMAGES | {
    GITEA: image_with(
        "git openssh-server sqlite3 gosu dumb-init",
        setup=_GITEA,
        Env=[
            *ENVIRONMENT,
            "USER=git",
            "GITEA_CUSTOM=/data/gitea",
            "GITEA__database__DB_TYPE=sqlite3",
        ],
        Volumes={"/data": {}},
        ExposedPorts={"22/tcp": {}, "3000/tcp": {}},
        Cmd=["dumb-init", "--single-child", *entrypoint(_START_GITEA)],
    ),
    MARIADB: image_with(
        "mariadb-server-core mariadb-client-core gosu sed grep",
        "/var/lib/mysql",
        ExposedPorts={"3306/tcp": {}},
        Entrypoint=entrypoint(START_MARIADB),
    ),
    MEDIAWIKI: image_with(
        "apache2 libapache2-mod-php8.2 php8.2-cli php8.2-mysql php8.2-apcu media-types mediawiki",
        setup=_MEDIAWIKI,
        WorkingDir="/var/www/html",
        ExposedPorts={"80/tcp": {}},
        StopSignal="SIGWINCH",
        Cmd=["sh", "-c", "rm -f /run/apache2.pid; exec apache2 -DFOREGROUND"],
    ),
}

if __name__ == "__main__":  # .ci/install fills the cache, so that no test has to wait for it
    for tag in (MARIADB, MEDIAWIKI, GITEA):
        _cached(tag, IMAGES[tag])
