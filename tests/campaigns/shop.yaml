# After a change, record Docker Compose's view of this file again:
#   docker compose -f shop.yaml --project-directory /srv/shop config --format json >shop.json
services:
  shop:
    image: shop:1
    command: [serve, --cache, "redis://cache/0", $$HOME]
    environment:
      STOCK_URL: mysql://me:secret@stock:3307/all
      MAIL_HOST: mail
      MAIL_PORT: "2525"
      OTHER: http://elsewhere.example.com:80
      STOCK_DATABASE: stock
      PEERS: tasks.cache:7000
    depends_on:
      stock: { condition: service_started }
      migrate: { condition: service_completed_successfully }
    links: ["mail:post"]
    healthcheck: { test: "curl -f http://localhost:8080/ready" }
    volumes: [./uploads:/uploads, data:/stock:ro, /anonymous, memory:/memory]
    deploy:
      replicas: 2
      labels:
        - traefik.http.routers.shop.rule=Host(`shop.example.com`)
        - traefik.http.services.shop.loadbalancer.server.port=3000
  stock:
    image: mariadb:11
    container_name: the-stock
    hostname: sql
    networks:
      default: { aliases: [db.internal] }
      back: { aliases: [hidden] }
    volumes: [data:/var/lib/mysql]
  cache: { image: "redis:7" }
  mail: { image: "mail:1" }
  migrate: { image: "migrate:1" }
  spare: { image: "spare:1", scale: 0, ports: ["99:99"] }
  apart:
    image: apart:1
    environment: { STOCK_HOST: stock }
    networks: [other]
    ports:
      - 80:81
      - 127.0.0.1:82:81
      - 8000-8002:81
      - 53:53/udp
      - "81"
      - { target: 81, published: 83, mode: host }
networks: { other: {}, back: {} }
volumes:
  data:
  memory: { driver_opts: { type: tmpfs, device: tmpfs } }
