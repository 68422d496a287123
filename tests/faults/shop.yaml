# web is healthy only if it can reach db by name.
name: shop
services:
  db:
    image: server
    command: ["server", "5432", "db"]
    restart: always  # an engine without live-restore stops the container, which then exits with 0
  web:
    image: server
    command: ["server", "80", "v1"]
    ports: ["8080:80"]
    depends_on: [db]
    healthcheck:
      test: ["CMD-SHELL", "wget -q -O /dev/null http://db:5432"]
      interval: 5s
      timeout: 3s
      retries: 3
    deploy:
      replicas: 3
      update_config: { order: start-first, parallelism: 2, monitor: 1s }
