# The servers tell each other and their clients the addresses that they listen on.
# NATS 2.9.10 leaves a server behind after a few rolling restarts in a hundred, also without Cube.
x-nats: &nats
  image: real/nats
  restart: always
  environment: {REV: "${REV:-1}"}
  entrypoint: >-
    nats-server --jetstream --store_dir /data --cluster_name main --cluster nats://0.0.0.0:6222
    --routes nats://nats1:6222,nats://nats2:6222,nats://nats3:6222
services:
  nats1: {<<: *nats, command: --name nats1, volumes: ["n1:/data"]}
  nats2: {<<: *nats, command: --name nats2, volumes: ["n2:/data"]}
  nats3: {<<: *nats, command: --name nats3, volumes: ["n3:/data"]}
volumes: {n1: {}, n2: {}, n3: {}}
