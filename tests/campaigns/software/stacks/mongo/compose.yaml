x-mongo: &mongo
  image: real/mongo
  restart: always
  command: --replSet rs0 --bind_ip_all --wiredTigerCacheSizeGB 0.25 --oplogSize 50
  environment: {REV: "${REV:-1}"}
  healthcheck: {test: "nc 127.0.0.1 27017 </dev/null", interval: 10s, retries: 10}
services:
  mongo1: {<<: *mongo, volumes: ["m1:/data/db"]}
  mongo2: {<<: *mongo, volumes: ["m2:/data/db"]}
  mongo3: {<<: *mongo, volumes: ["m3:/data/db"]}
  setup:
    image: real/python
    restart: "no"
    depends_on: {mongo1: {condition: service_healthy}, mongo2: {condition: service_healthy}, mongo3: {condition: service_healthy}}
    command:
      - python3
      - -c
      - |
        import pymongo
        members = [{"_id": n, "host": f"mongo{n}:27017"} for n in (1, 2, 3)]
        print(pymongo.MongoClient("mongo1").admin.command("replSetInitiate", {"_id": "rs0", "members": members}))
volumes: {m1: {}, m2: {}, m3: {}}
