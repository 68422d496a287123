# The members know each other only by address, and keep those addresses in the image's VOLUME.
x-member: &member
  image: real/redis
  restart: always
  command: redis-server --cluster-enabled yes --cluster-node-timeout 5000 --appendonly yes
  environment: {REV: "${REV:-1}"}
  healthcheck: {test: [CMD, redis-cli, ping], interval: 5s}
services:
  redis1: *member
  redis2: *member
  redis3: *member
  redis4: *member
  redis5: *member
  redis6: *member
  setup:
    image: real/redis
    restart: "no"
    depends_on:
      redis1: &healthy {condition: service_healthy}
      redis2: *healthy
      redis3: *healthy
      redis4: *healthy
      redis5: *healthy
      redis6: *healthy
    command: >-
      redis-cli --cluster create --cluster-replicas 1 --cluster-yes
      redis1:6379 redis2:6379 redis3:6379 redis4:6379 redis5:6379 redis6:6379
