x-redis: &redis
  image: real/redis
  restart: always
  environment: {REV: "${REV:-1}"}
x-replica: &replica
  <<: *redis
  command: redis-server --appendonly yes --replicaof redis-master 6379
  depends_on: [redis-master]
services:
  redis-master: {<<: *redis, command: redis-server --appendonly yes, volumes: ["r0:/data"]}
  replica1: {<<: *replica, volumes: ["r1:/data"]}
  replica2: {<<: *replica, volumes: ["r2:/data"]}
  sentinel:
    <<: *redis
    deploy: {replicas: 3}
    depends_on: [redis-master, replica1, replica2]
    command: [sh, -c, "cp -n /etc/sentinel.conf /data/; chmod u+w /data/sentinel.conf; exec redis-sentinel /data/sentinel.conf"]
    volumes: ["./sentinel.conf:/etc/sentinel.conf:ro"]
volumes: {r0: {}, r1: {}, r2: {}}
