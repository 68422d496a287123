# An ordinary compose file, as it runs under Docker Compose on one machine.
name: notes

x-app: &app
  build:
    context: app
    network: none
    args: { RELEASE: "${RELEASE:-1}" }
  env_file: app.env
  environment:
    SITE: ${SITE:-notes.example.com}
  secrets: [db_password, django_key]

services:
  db:
    image: base/postgres:15
    restart: unless-stopped
    env_file: app.env
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes: [pgdata:/var/lib/postgresql/data]
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -h localhost -U $$POSTGRES_USER"]
      interval: 10s
      timeout: 5s
      retries: 5

  redis:
    image: base/redis:7
    restart: unless-stopped
    healthcheck:
      test: ["CMD", "redis-cli", "ping"]
      interval: 30s

  migrate:
    <<: *app
    command: sh -c "./manage.py migrate && ./manage.py collectstatic --noinput"
    volumes: [static:/srv/static]
    depends_on:
      db: { condition: service_healthy }

  web:
    <<: *app
    restart: unless-stopped
    volumes: [media:/srv/media]
    depends_on:
      migrate: { condition: service_completed_successfully }
      redis: { condition: service_healthy }
    healthcheck:
      test: ["CMD", "curl", "-fsS", "http://localhost:8000/healthz"]
      interval: 10s
      timeout: 10s
      start_period: 60s

  worker:
    <<: *app
    restart: unless-stopped
    command: python3 -m rq.cli worker --url redis://redis:6379/0
    volumes: [media:/srv/media]
    depends_on:
      migrate: { condition: service_completed_successfully }
      redis: { condition: service_healthy }

  nginx:
    image: base/nginx:1
    restart: unless-stopped
    ports: ["${PORT:-8080}:80"]
    volumes:
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
      - static:/srv/static:ro
      - media:/srv/media:ro
    depends_on:
      web: { condition: service_healthy }

volumes:
  pgdata:
  static:
  media:

secrets:
  db_password: { file: secrets/db_password }
  django_key: { file: secrets/django_key }
