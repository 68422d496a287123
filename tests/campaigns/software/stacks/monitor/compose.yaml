services:
  prometheus:
    image: real/prometheus
    restart: unless-stopped
    ports: ["9090:9090"]
    volumes: ["./prometheus:/etc/prometheus", "data:/prometheus"]
  app:
    image: real/node-exporter
    restart: unless-stopped
    environment: {REV: "${REV:-1}"}
    command: --collector.disable-defaults --collector.uname
    deploy: {replicas: 3, endpoint_mode: dnsrr}
  haproxy:
    image: real/haproxy
    restart: unless-stopped
    command: haproxy -W -db -f /etc/haproxy/haproxy.cfg
    ports: ["8090:80"]
    volumes: ["./haproxy.cfg:/etc/haproxy/haproxy.cfg:ro"]
volumes: {data: {}}
