# Prometheus and Grafana for a Cube cluster. docs/guides/monitoring.md explains the setup.
name: monitoring

services:
  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    networks: [default, metrics]
    secrets: [metrics-token]
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}
      - {source: ca, target: /etc/prometheus/ca.crt, mode: 0444}
    volumes: [prometheus:/prometheus]

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/secrets/grafana-password
    secrets: [grafana-password]
    configs:
      - {source: datasources, target: /etc/grafana/provisioning/datasources/cube.yaml}
      - {source: providers, target: /etc/grafana/provisioning/dashboards/cube.yaml}
      - {source: dashboard, target: /etc/grafana/dashboards/cube.json}
    volumes: [grafana:/var/lib/grafana]

networks:
  metrics: {name: metrics}    # shared with the services that Prometheus scrapes

volumes:
  prometheus:
    x-cube: {backup: "off"}
  grafana:

secrets:
  metrics-token: {external: true}
  grafana-password: {external: true}

configs:
  prometheus: {file: prometheus.yml}
  alerts: {file: alerts.yml}
  ca: {file: ca.crt}
  dashboard: {file: grafana.json}
  datasources:
    content: |
      apiVersion: 1
      datasources:
        - {name: Prometheus, type: prometheus, access: proxy, url: "http://prometheus:9090", isDefault: true}
  providers:
    content: |
      apiVersion: 1
      providers:
        - {name: Cube, type: file, options: {path: /etc/grafana/dashboards}}
