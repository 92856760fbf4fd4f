# Two groups of three nodes that share the keys (docs/operations/sharding.md), for `docker compose` and docker-compose 1.29.
#
#   docker compose -f docker-compose.sharded.yml up --build -d
#   curl -X PUT --data-binary hello http://127.0.0.1:8001/v1/kv/greeting
#   curl http://127.0.0.1:8011/v1/kv/greeting                # any node of any group
#   docker compose -f docker-compose.sharded.yml exec g1-n1 raftkv shards
#
# Nodes know each other by the names of their services, which the host can't resolve. So Python programs on the host
# use only the endpoints that they are given: Client("http://127.0.0.1:8001", learn=False).

x-node: &node
  image: raftkv:local
  # The image is built here, so no registry has it.
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 15s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: [/tmp]

# docker-compose.yml explains these settings.
x-environment: &environment
  RAFTKV_ADD_SELF: "true"
  RAFTKV_CONSENSUS: ${RAFTKV_CONSENSUS:-raft}
  RAFTKV_LOG_FORMAT: console
  RAFTKV_DISCOVER: "true"

x-group-1: &group-1
  <<: *environment
  RAFTKV_CLUSTER: n1=g1-n1:9000,n2=g1-n2:9000,n3=g1-n3:9000
  RAFTKV_JOIN: http://g1-n1:8000,http://g1-n2:8000,http://g1-n3:8000

x-group-2: &group-2
  <<: *environment
  RAFTKV_CLUSTER: n1=g2-n1:9000,n2=g2-n2:9000,n3=g2-n3:9000
  RAFTKV_JOIN: http://g2-n1:8000,http://g2-n2:8000,http://g2-n3:8000

services:
  g1-n1:
    <<: *node
    build: .
    environment: {<<: *group-1, RAFTKV_ID: n1}
    ports: ["127.0.0.1:8001:8000"]
    volumes: ["g1-n1:/data"]
  g1-n2:
    <<: *node
    environment: {<<: *group-1, RAFTKV_ID: n2}
    ports: ["127.0.0.1:8002:8000"]
    volumes: ["g1-n2:/data"]
  g1-n3:
    <<: *node
    environment: {<<: *group-1, RAFTKV_ID: n3}
    ports: ["127.0.0.1:8003:8000"]
    volumes: ["g1-n3:/data"]

  g2-n1:
    <<: *node
    environment: {<<: *group-2, RAFTKV_ID: n1}
    ports: ["127.0.0.1:8011:8000"]
    volumes: ["g2-n1:/data"]
  g2-n2:
    <<: *node
    environment: {<<: *group-2, RAFTKV_ID: n2}
    ports: ["127.0.0.1:8012:8000"]
    volumes: ["g2-n2:/data"]
  g2-n3:
    <<: *node
    environment: {<<: *group-2, RAFTKV_ID: n3}
    ports: ["127.0.0.1:8013:8000"]
    volumes: ["g2-n3:/data"]

  # Adds the second group, and exits. Retried until the nodes are running.
  join:
    <<: *node
    restart: on-failure
    environment: {RAFTKV_ENDPOINTS: "http://g1-n1:8000,http://g1-n2:8000,http://g1-n3:8000"}
    entrypoint: [sh, -c]
    command: ["raftkv shards add --yes g2 http://g2-n1:8000,http://g2-n2:8000,http://g2-n3:8000 && raftkv shards rebalance"]

volumes:
  g1-n1:
  g1-n2:
  g1-n3:
  g2-n1:
  g2-n2:
  g2-n3:
