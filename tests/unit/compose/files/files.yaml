# Every form of env_file, and a label_file. The referenced files are in test_compose_files.py.
name: files
services:
  web:
    image: nginx
    mem_limit: 64m
    env_file:
      - ./base.env
      - path: secret.env
        format: raw
      - { path: optional.env, required: false }
    environment:
      WINS: environment
    label_file: ./labels
    labels: { wins: label }
    volumes:
      - ./site:/usr/share/nginx/html:ro
      - ~/certs:/certs:ro
    hostname: web
    extra_hosts: ["api:10.0.0.7", "v6=[::1]"]
    dns: [10.0.0.2, 10.0.0.3]
    working_dir: /srv
    user: www-data
