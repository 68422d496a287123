# Changes to the README's compose file, for slow hosts without a registry.
services:
  web:
    build: !reset null
    image: base/django:5
    command: python3 -m gunicorn --bind :8000 --threads 4 --timeout 0 app
    volumes: [./app.py:/app.py:ro]
    x-cube: {update: {deadline: 25m}}
  db:
    image: base/postgres:15
    healthcheck: {interval: 30s, timeout: 2m, retries: 20}
    x-cube: {update: {deadline: 25m}}
  nightly:
    image: base/django:5
    command: sh -c 'date > /uploads/nightly'
    volumes: [uploads:/uploads]
    x-cube: {cron: {schedule: "*/3 * * * *"}}
