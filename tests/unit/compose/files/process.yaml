# x-cube makes a service a singleton process, with a health check that compose cannot express.
name: process
x-cube: { priority: 80 }
services:
  leader:
    command: ["python3", "-m", "http.server", "8000"]
    mem_limit: 48m
    x-cube:
      driver: process
      ports: { http: {} }
      at_most_one: true
      resources: { disk: 100MiB }
      checks:
        - { type: http, port: http, path: /, interval: 2s }
      env: { TOKEN: { secret: token } }
      placement:
        policy: binpack
        affinities: [ { attribute: node.labels.zone, operator: "==", value: a } ]
