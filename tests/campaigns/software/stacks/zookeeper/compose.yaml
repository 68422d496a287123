# Each server listens on the address that its own name resolves to.
x-zookeeper: &zookeeper
  image: real/zookeeper
  restart: always
x-environment: &environment
  ZOO_SERVERS: server.1=zoo1:2888:3888;2181 server.2=zoo2:2888:3888;2181 server.3=zoo3:2888:3888;2181
  REV: "${REV:-1}"
services:
  zoo1: {<<: *zookeeper, hostname: zoo1, environment: {<<: *environment, ZOO_MY_ID: 1}}
  zoo2: {<<: *zookeeper, hostname: zoo2, environment: {<<: *environment, ZOO_MY_ID: 2}}
  zoo3: {<<: *zookeeper, hostname: zoo3, environment: {<<: *environment, ZOO_MY_ID: 3}}
