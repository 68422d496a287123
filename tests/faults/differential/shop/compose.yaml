name: shop
x-base: &base
  image: busybox
  stop_grace_period: 0s
  x-cube: { update: { min_healthy: 1s } }
x-server: &server
  <<: *base
  # The shell stays process 1, so that the probes see its arguments and variables unchanged.
  entrypoint: [sh, -c, 'echo $$0 >/dev/shm/index.html; httpd -f -p 8000 -h /dev/shm; exit']
services:
  web:
    <<: *server
    command: web
    networks:
      default: { aliases: [www, www.shop.test] }
      back: { aliases: [web-back] }
      front: { aliases: [storefront] }
    links: ["db:database"]
    ports: ["8080:8000", "127.0.0.1:8081:8000", "8090-8092:7999-8001", "8083:8000/udp"]
  db:
    <<: *server
    command: db
    container_name: shop-database
    hostname: primary
    networks: [back]
    ports: ["8084:8000"]
  tuned:
    <<: *server
    command: >
      tuned "two words" 'single $$A' back\ slash "" a#b "q\"uote" ${UNSET:-fall back}
    hostname: box
    domainname: corp.test
    dns_search: [corp.test, lab.test]
    dns_opt: ["timeout:2", "attempts:1"]
    extra_hosts: ["fixed:192.0.2.1", "six=2001:db8::1", "fixed:192.0.2.2"]
    user: "1234:99"
    group_add: [daemon, "77"]
    working_dir: /t/new
    env_file: [variables.txt]
    environment:
      { A: wins, NUMBER: 010, FLOAT: 1.50, FLAG: true, EMPTY: "", UNSET: , LINES: "a\nb", a.b: $$c }
    cap_drop: [NET_RAW, chown]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    stdin_open: true
    pids_limit: 200
    mem_limit: 64m
    cpus: 0.5
    shm_size: 8m
    ulimits: { nofile: { soft: 1000, hard: 2000 }, core: 0 }
    sysctls: { net.core.somaxconn: 777 }
    tmpfs: [/t/tmp/plain, "/t/tmp/options:size=1m,mode=750,uid=1234,gid=5,exec,noatime", "/t/tmp/ro:ro"]
    volumes:
      - { type: tmpfs, target: /t/tmp/long, tmpfs: { size: 2m, mode: 01770 } }
      - { type: tmpfs, target: /t/tmp/bare }
  files:
    <<: *base
    command: sleep 1000
    user: nobody
    volumes:
      - ./conf:/t/conf:ro
      - ./conf/run.sh:/t/run.sh:ro
      - ./state:/t/state
      - /t/anonymous
      - log:/t/log:ro
      - { type: volume, source: scratch, target: /t/tmp/scratch }
    depends_on: [hooks]
    secrets: [password, { source: token, target: /t/token, uid: "65534", gid: "65534", mode: 0440 }]
    configs:
      - { source: inline, target: /t/inline }
      - { source: inline, target: /t/owned, uid: "65534", mode: 0600 }
      - { source: settings, target: /t/settings }
  hooks:
    <<: *base
    command: sleep 1000
    init: true
    tty: true
    user: "5"
    cap_drop: [ALL]
    cap_add: [KILL]
    mem_limit: 64m
    memswap_limit: 96m
    working_dir: /var
    environment: { A: a }
    volumes: ["log:/t/log"]
    pre_start:
      - command: sh -c 'echo $$A $$B $$PWD $$(id -u) >/t/log/pre; chmod 777 /t/log'
        user: root
        environment: { B: b }
      - command: sh -c 'echo $$A $$B $$PWD $$(id -u) >>/t/log/second'
    post_start:
      - command: sh -c 'echo $$A $$B $$PWD $$(id -u) >>/dev/shm/post'
        user: root
        working_dir: /etc
        environment: { B: b }
      - command: sh -c '(cat /dev/shm/post; echo $$A $$B $$PWD $$(id -u)) >>/t/log/post'
  sidecar: { <<: *base, command: sleep 1000, network_mode: "service:web" }
  offline: { <<: *base, command: sleep 1000, network_mode: none }
  host: { <<: *base, command: sleep 1000, network_mode: host }
networks:
  back: { internal: true }
  front: { name: front }
volumes:
  log:
  scratch: { driver_opts: { type: tmpfs, device: tmpfs, o: "size=3m,uid=9" } }
secrets:
  password: { file: conf/settings.ini }
  token: { environment: TOKEN }
configs:
  inline: { content: "token is ${TOKEN}\n" }
  settings: { file: conf/settings.ini }
