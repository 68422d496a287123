# The broker has a volume but no hostname. Redis and PostgreSQL have only the VOLUME of their images.
services:
  broker:
    image: real/rabbitmq
    restart: always
    ports: ["5672:5672"]
    environment: {REV: "${REV:-1}"}
    volumes: ["broker:/var/lib/rabbitmq", "./rabbitmq.conf:/etc/rabbitmq/rabbitmq.conf:ro"]
    healthcheck: {test: "nc 127.0.0.1 5672 </dev/null", interval: 10s, retries: 20}
  redis:
    image: real/redis
    restart: always
    command: redis-server --appendonly yes
    ports: ["6379:6379"]
    environment: {REV: "${REV:-1}"}
  db:
    image: base/postgres:15
    restart: always
    ports: ["5432:5432"]
    environment: {POSTGRES_USER: postgres, POSTGRES_PASSWORD: secret, POSTGRES_DB: app, REV: "${REV:-1}"}
  worker:
    image: real/python
    restart: always
    working_dir: /app
    command: python3 -m celery -A tasks worker --pool solo
    volumes: ["./tasks.py:/app/tasks.py:ro"]
    depends_on: {broker: {condition: service_healthy}, redis: {condition: service_started}}
volumes: {broker: {}}
