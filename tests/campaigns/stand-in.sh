#!/bin/sh
# A stub for programs in third-party images. Called as a client program, it connects to the server and prints
# the output that health checks expect. Otherwise it listens on the ports in /stand-in.ports.
me=${0##*/}
host=127.0.0.1

reaches() {
  nc -w 3 "$1" "$2" </dev/null >/dev/null 2>&1
}

option_host() {
  for word; do
    case $previous in -h | --host) host=$word ;; esac
    case $word in --host=*) host=${word#*=} ;; esac
    previous=$word
  done
}

case $me in
bash) # busybox runs most bash scripts; for the rest, only check that the server responds
  case $1 in -*) exec sh "$@" ;; esac
  sh -n "$1" 2>/dev/null && exec sh "$@"
  read -r port _ </stand-in.ports
  reaches "$host" "$port"
  exit
  ;;
curl | wget)
  for word; do
    case $word in -*) ;; http*://* | localhost* | 127.0.0.1*) url=$word ;; esac
  done
  place=${url#*://}
  place=${place%%/*}
  case $url in https:*) port=443 ;; *) port=80 ;; esac
  case $place in *:*) port=${place##*:} ;; esac
  reaches "${place%%:*}" "$port" && echo OK
  exit ;;
pg_isready | psql) port=5432 said=1 ;;
redis-cli | valkey-cli) port=6379 said=PONG ;;
mysql | mysqladmin | mariadb | mariadb-admin | healthcheck.sh) port=3306 said=alive ;;
mongo | mongosh) port=27017 said=1 ;;
rabbitmq-diagnostics | rabbitmqctl) port=5672 said=ok ;;
*) port= ;;
esac
if [ -n "$port" ]; then
  option_host "$@"
  reaches "$host" "$port" && echo "$said"
  exit
fi

# Run a shell command directly, as most images' entrypoints do.
case ${1##*/} in sh | bash) exec "$@" ;; esac
# Setup steps exit immediately, so that the main program can start.
case " $me $* " in
*migrate* | *createdb* | *" --install "* | *" --upgrade "* | *" add "*) exit 0 ;;
esac
for port in $(cat /stand-in.ports); do
  httpd -p "$port" -h /etc -c /stand-in.conf
done
trap 'exit 0' TERM INT QUIT USR1 WINCH HUP
for word; do :; done
# Health checks that search `ps` for a program may also expect its version there.
sh -c 'while :; do sleep 3600; done' "$word 6" &
wait
