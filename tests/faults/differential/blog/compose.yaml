name: blog
services:
  app:
    image: busybox
    command: sh -c 'echo app >/dev/shm/index.html; exec httpd -f -p 8000 -h /dev/shm'
    stop_grace_period: 0s
    networks: [front]
    external_links: ["shop-web-1:store"]
    x-cube: { update: { min_healthy: 1s } }
networks:
  front: { external: true }
