name: queue

services:
  redis:
    image: base/redis:7
    command: redis-server --requirepass ledger-password
    restart: always
    ports: ["6380:6379"]
