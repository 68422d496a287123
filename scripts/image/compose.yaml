# Three nodes in containers, to try Cube:
#   scripts/build
#   docker compose -f scripts/image/compose.yaml up
# The dashboard is at http://127.0.0.1:7700/ui/. To simulate a node failure:
#   docker compose -f scripts/image/compose.yaml kill n2
#
# Authentication and encryption are off, so the nodes listen only on this host's loopback interface.
name: cube
x-node: &node
  image: cube
  pull_policy: never # a registry may have an unrelated image with this name
  network_mode: host
  init: true

services:
  n1:
    <<: *node
    pull_policy: build
    build:
      context: ../../dist
      dockerfile: ../scripts/image/Dockerfile
    command: agent --insecure --name n1 --http 7700 --raft 7701 --gossip 7702
  n2:
    <<: *node
    command: agent --insecure --name n2 --http 7710 --raft 7711 --gossip 7712 --join 127.0.0.1:7700
  n3:
    <<: *node
    command: agent --insecure --name n3 --http 7720 --raft 7721 --gossip 7722 --join 127.0.0.1:7700
  hello:
    <<: *node
    entrypoint: ["sh", "-c"]
    command:
      - |
        until [ "$$(cube node ls 2>/dev/null | grep -c ready)" = 3 ]; do sleep 1; done
        cube run --yes --name hello --count 3 -- \
          sh -c 'while :; do echo "hello from $$CUBE_NODE"; sleep 5; done'
