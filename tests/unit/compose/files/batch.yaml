# Steps that run to completion in sequence. x-cube makes this a batch job.
name: nightly
x-cube:
  type: batch
  priority: 20
  meta: { owner: data }
services:
  migrate:
    image: example/app
    command: ["migrate"]
    restart: "on-failure:5"
    mem_limit: 256m
  import:
    image: example/app
    command: import --date '2024-01-01' "two words"
    depends_on:
      migrate: { condition: service_completed_successfully }
    mem_limit: 1gb
    cpus: 2
    x-cube:
      count: 4
      reschedule: { attempts: 3, delay: 30s }
  report:
    image: example/app
    entrypoint: ["/bin/report"]
    command: []
    depends_on: { import: { condition: service_completed_successfully, restart: true } }
    mem_reservation: 80m
