# Three nodes on this machine, for `docker compose` and docker-compose 1.29.
#
#   docker compose up --build -d    # the dashboard: http://127.0.0.1:8002/ui
#   curl -X PUT --data-binary hello http://127.0.0.1:8001/v1/kv/greeting
#   curl http://127.0.0.1:8003/v1/kv/greeting
#   docker compose kill n1          # it stays down until: docker compose start n1
#   docker compose logs -f          # shows the elections: look for "Failover"
#   docker compose down             # keeps the data; add -v to delete it

x-node: &node
  image: raftkv:local
  # The image is built here, so no registry has it.
  pull_policy: never
  # After a crash or a reboot the node restarts, but not after docker compose stop or kill.
  restart: unless-stopped
  # A node stops within a few seconds after SIGTERM.
  stop_grace_period: 15s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: [/tmp]

x-environment: &environment
  RAFTKV_CLUSTER: n1=n1:9000,n2=n2:9000,n3=n3:9000
  # A node whose volume was removed rejoins automatically, if the others have a quorum.
  RAFTKV_JOIN: http://n1:8000,http://n2:8000,http://n3:8000
  RAFTKV_ADD_SELF: "true"
  # To try paxos or zab: RAFTKV_CONSENSUS=zab docker compose up
  RAFTKV_CONSENSUS: ${RAFTKV_CONSENSUS:-raft}
  # For a log collector, set this to json.
  RAFTKV_LOG_FORMAT: console
  # In a container, raftkv status shows all members.
  RAFTKV_DISCOVER: "true"

services:
  n1:
    <<: *node
    # Built once. The others use the same image.
    build: .
    environment:
      <<: *environment
      RAFTKV_ID: n1
      # The URL for clients on the host. Other containers use http://n1:8000 (docs/operations/docker.md).
      RAFTKV_ADVERTISE: http://127.0.0.1:${RAFTKV_PORT_N1:-8001}
    ports: ["127.0.0.1:${RAFTKV_PORT_N1:-8001}:8000"]
    volumes: ["n1:/data"]

  n2:
    <<: *node
    environment:
      <<: *environment
      RAFTKV_ID: n2
      RAFTKV_ADVERTISE: http://127.0.0.1:${RAFTKV_PORT_N2:-8002}
    ports: ["127.0.0.1:${RAFTKV_PORT_N2:-8002}:8000"]
    volumes: ["n2:/data"]

  n3:
    <<: *node
    environment:
      <<: *environment
      RAFTKV_ID: n3
      RAFTKV_ADVERTISE: http://127.0.0.1:${RAFTKV_PORT_N3:-8003}
    ports: ["127.0.0.1:${RAFTKV_PORT_N3:-8003}:8000"]
    volumes: ["n3:/data"]

volumes:
  n1:
  n2:
  n3:
