# A file for `docker stack deploy`, with all settings under `deploy`.
version: "3.8"
name: stack
services:
  api:
    image: ghcr.io/example/api@sha256:0123456789012345678901234567890123456789012345678901234567890123
    deploy:
      mode: replicated
      replicas: 6
      endpoint_mode: dnsrr
      labels: { com.example.stack: "yes" }
      update_config:
        parallelism: 2
        delay: 10s
        failure_action: rollback
        monitor: 20s
        max_failure_ratio: 0
        order: start-first
      rollback_config: { parallelism: 0, order: stop-first }
      restart_policy: { condition: on-failure, delay: 5s, max_attempts: 3, window: 120s }
      placement:
        constraints:
          - node.labels.disk == ssd
          - node.hostname!=build-1
          - node.platform.arch == x86_64
        preferences:
          - spread: node.labels.zone
        max_replicas_per_node: 2
      resources:
        limits: { cpus: "1.50", memory: 512M, pids: 200 }
        reservations: { cpus: "0.25", memory: 256M }
    ports:
      - target: 8000
        published: "8000"
        protocol: tcp
        mode: ingress
      - { target: 9000, name: metrics, app_protocol: http }
    stop_grace_period: 1m30s
    stop_signal: SIGQUIT
    networks: [front]
networks:
  front:
    driver: overlay
    attachable: true
