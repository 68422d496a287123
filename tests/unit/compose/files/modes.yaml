# All Swarm modes in one file. Volumes mounted by several services are shared, except by global services.
name: modes
services:
  agent:
    image: agent
    deploy: { mode: global, update_config: { parallelism: 2 } }
    volumes: ["data:/data"]
  prepare:
    image: prepare
    deploy: { mode: global-job }
  migrate:
    image: migrate
    deploy: { mode: replicated-job, replicas: 2, restart_policy: { condition: any } }
    volumes: ["data:/data"]
  web:
    image: web
    restart: "no"
    healthcheck: { test: [CMD, "true"] }
    volumes: ["data:/data"]
volumes:
  data:
