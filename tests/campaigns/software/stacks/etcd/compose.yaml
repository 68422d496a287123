x-etcd: &etcd
  image: real/etcd
  restart: always
  environment:
    ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
    ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
    ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
    ETCD_DATA_DIR: /etcd
    REV: "${REV:-1}"
  healthcheck: {test: [CMD, etcdctl, endpoint, health], interval: 10s, retries: 5}
services:
  etcd1: {<<: *etcd, volumes: ["e1:/etcd"], command: "etcd --name etcd1 --initial-advertise-peer-urls http://etcd1:2380 --advertise-client-urls http://etcd1:2379"}
  etcd2: {<<: *etcd, volumes: ["e2:/etcd"], command: "etcd --name etcd2 --initial-advertise-peer-urls http://etcd2:2380 --advertise-client-urls http://etcd2:2379"}
  etcd3: {<<: *etcd, volumes: ["e3:/etcd"], command: "etcd --name etcd3 --initial-advertise-peer-urls http://etcd3:2380 --advertise-client-urls http://etcd3:2379"}
volumes: {e1: {}, e2: {}, e3: {}}
