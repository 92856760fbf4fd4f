#!/usr/bin/env bash
# Test the Docker Compose cluster: PUT and GET through every node, kill the leader's container, write through another
# node, and start the container again. Then test a client in a container, and a single node.
# It begins without the image, like a new user, and Compose must print no error.
# Prints PASS or FAIL, and the logs after a failure.
#
#   ./scripts/e2e docker                    uses free ports; doesn't affect a running cluster
#   SMOKE_PORT=28001 ./scripts/e2e docker   uses the ports 28001 to 28003
set -euo pipefail
cd "$(dirname "$0")/../.."

readonly nodes="n1 n2 n3"
readonly build_deadline_s=900 start_deadline_s=90 caught_up_deadline_s=60
for tool in curl python3; do
  command -v "$tool" >/dev/null || { echo "e2e docker: $tool is not installed" >&2; exit 1; }
done
# Three consecutive free ports, below the range for outgoing connections.
free_ports() {
  python3 -c '
import random, socket
while True:
    first = random.randrange(20000, 32000, 3)
    sockets = [socket.socket() for _ in range(3)]
    try:
        for offset, s in enumerate(sockets):
            s.bind(("127.0.0.1", first + offset))
    except OSError:
        continue
    print(first)
    break'
}
first_port=${SMOKE_PORT:-$(free_ports)}
project=raftkv-smoke-$$
export RAFTKV_PORT_N1=$first_port RAFTKV_PORT_N2=$((first_port + 1)) RAFTKV_PORT_N3=$((first_port + 2))
export COMPOSE_PROJECT_NAME=$project

if docker compose version >/dev/null 2>&1; then
  compose_command='docker compose'
elif command -v docker-compose >/dev/null 2>&1; then
  compose_command=docker-compose
else
  echo "e2e docker: Docker Compose is not installed" >&2
  exit 1
fi
compose() { $compose_command "$@"; }

work=$(mktemp -d)
# The files are tested with names of images that don't exist yet, so raftkv:local stays as it is.
image=raftkv:$project
with_image() { sed -e "s|image: raftkv:local|image: $2|" -e "s|build: \.|build: $PWD|" "$1" >"$work/$1"; }
with_image docker-compose.yml "$image"
with_image docker-compose.sharded.yml "$image-sharded"
export COMPOSE_FILE=$work/docker-compose.yml
sharded() { compose --file "$work/docker-compose.sharded.yml" --project-name "$project-sharded" "$@"; }

finish() {
  local status=$?
  trap - EXIT
  if [ "$status" -ne 0 ]; then
    printf '\n---- containers and the ends of their logs\n'
    compose ps || true
    compose logs --tail=60 || true
  fi
  docker rm --force "$project-client" "$project-single" >/dev/null 2>&1 || true
  docker volume rm "$project-single" >/dev/null 2>&1 || true
  compose down --volumes --timeout 20 >"$work/down" 2>&1 || { cat "$work/down"; status=1; }
  sharded down --volumes >"$work/down" 2>&1 || { cat "$work/down"; status=1; }
  docker rmi --no-prune "$image" "$image-sharded" >/dev/null 2>&1 || true
  rm -rf "$work"
  [ "$status" -eq 0 ] && printf '\nPASS e2e docker (%s s)\n' "$SECONDS" || printf '\nFAIL e2e docker (%s s)\n' "$SECONDS"
  exit "$status"
}
trap finish EXIT
trap 'exit 130' INT TERM

fail() { printf 'e2e docker: %s\n' "$*" >&2; exit 1; }
say() { printf '%4s s  %s\n' "$SECONDS" "$*"; }
url() { printf 'http://127.0.0.1:%s' "$((first_port + ${1#n} - 1))"; }
# Found by label: docker compose and docker-compose list stopped containers differently.
container() {
  docker ps -aq --filter "label=com.docker.compose.project=$project" --filter "label=com.docker.compose.service=$1"
}
now_ms() { python3 -c 'import time; print(round(time.monotonic() * 1000))'; }

# field FIELD NODE: a field of the node's /v1/status. Empty if it is null, or if the node doesn't respond.
field() {
  curl -fsS --max-time 3 "$(url "$2")/v1/status" 2>/dev/null | python3 -c '
import json, sys
try:
    value = json.load(sys.stdin).get(sys.argv[1])
except ValueError:
    value = None
print("" if value is None else value)' "$1" || true
}

# put NODE KEY VALUE: fails unless the response is a success.
put() { curl -fsS --max-time 10 -o /dev/null -X PUT --data-binary "$3" "$(url "$1")/v1/kv/$2"; }

# expect NODE PATH VALUE: fails unless a GET returns VALUE.
expect() {
  local got
  got=$(curl -fsS --max-time 10 "$(url "$1")/v1/kv/$2") || fail "GET $2 through $1 failed"
  [ "$got" = "$3" ] || fail "GET $2 through $1: expected '$3', got '$got'"
}

# wait_until SECONDS WHAT COMMAND...: repeats the command until it succeeds, or fails after the deadline.
wait_until() {
  local deadline=$((SECONDS + $1)) what=$2
  shift 2
  until "$@"; do
    [ "$SECONDS" -lt "$deadline" ] || fail "timed out: $what"
    sleep 0.2
  done
}
is_healthy() { [ "$(docker inspect -f '{{.State.Health.Status}}' "$(container "$1")" 2>/dev/null)" = healthy ]; }
agrees_on_leader() { [ -n "$(field leader "$1")" ]; }
has_applied() { local at; at=$(field last_applied "$1"); [ -n "$at" ] && [ "$at" -ge "$2" ]; }

has_restarted() { [ "$(docker inspect -f '{{.RestartCount}}' "$(container "$1")")" -gt 0 ]; }

leader_among() {
  local node
  for node in "$@"; do
    [ "$(field role "$node")" != leader ] || { printf '%s' "$node"; return; }
  done
}
# Sets target to the leader's last applied index.
set_target() {
  local node
  node=$(leader_among $nodes)
  [ -n "$node" ] && target=$(field last_applied "$node") && [ -n "$target" ]
}

# expect_no_error WHAT: fails if the output of the last "up" has an error, or an attempt to pull the image.
expect_no_error() {
  ! grep -iE '\berror\b|raftkv:.* pulling' "$work/up" || fail "$1 has printed the lines above"
}

say "building and starting three containers ($project)"
timeout "$build_deadline_s" python3 -m tools.harness.quick_start "$compose_command" "$first_port" >"$work/up" 2>&1 ||
  { cat "$work/up"; fail "the README's quick start failed"; }
expect_no_error "the README's quick start"
compose logs | grep 'Failover complete.*previous_leader=n1' >/dev/null || fail "no node has logged the failover"
say "the README's quick start works"

# Docker's first health check comes 15 s after n1 and n2 were restarted. The next two tests run meanwhile.
sharded up --build --no-start >"$work/up" 2>&1 || { cat "$work/up"; fail "the sharded store's containers weren't created"; }
expect_no_error "the first up of the sharded store"
say "the sharded store's containers are created without an error"
if command -v docker-compose >/dev/null 2>&1; then
  for file in docker-compose*.yml; do
    docker-compose --file "$file" config --quiet || fail "docker-compose rejects $file"
  done
fi

single() { docker exec "$project-single" raftkv "$@"; }
single_is_ready() { single health --ready >/dev/null 2>&1; }
start_single() {
  docker run -d --name "$project-single" -v "$project-single:/data" "$image" >/dev/null
  wait_until "$start_deadline_s" "the single node is ready" single_is_ready
}
start_single
single put smoke/single kept >/dev/null
docker rm --force "$project-single" >/dev/null
start_single
[ "$(single get smoke/single)" = kept ] || fail "the single node has lost its data"
say "docker run starts a single node, which keeps its data in a new container"

for node in $nodes; do
  wait_until "$start_deadline_s" "$node has a leader" agrees_on_leader "$node"
  wait_until "$start_deadline_s" "$node is healthy" is_healthy "$node"
done
say "all nodes are healthy"
docker logs "$(container n1)" 2>&1 | grep -F "$(url n1)/ui" >/dev/null || fail "n1 didn't print the dashboard's address"
curl -fsS -o /dev/null -H "Origin: $(url n1)" "$(url n2)/ui/dashboard.js" || fail "n2 doesn't serve the dashboard of n1"

for writer in $nodes; do
  put "$writer" "smoke/$writer" "written through $writer" || fail "PUT through $writer failed"
  for reader in $nodes; do expect "$reader" "smoke/$writer" "written through $writer"; done
done
say "every node returns the values written through every node"

leader=$(leader_among $nodes)
[ -n "$leader" ] || fail "there is no leader"
survivors=$(for node in $nodes; do [ "$node" = "$leader" ] || printf '%s ' "$node"; done)
survivor=${survivors%% *}

say "killing the leader's container ($leader), writing through $survivor"
docker kill "$(container "$leader")" >/dev/null
killed_at=$(now_ms)
put "$survivor" smoke/after-kill "new leader" || fail "the PUT after the kill failed through $survivor"
say "the next PUT succeeded $(($(now_ms) - killed_at)) ms after the kill (including the start of curl)"
[ "$(docker inspect -f '{{.State.Running}}' "$(container "$leader")" 2>/dev/null || echo false)" = false ] || fail "$leader is still running"
for node in $survivors; do
  expect "$node" smoke/after-kill "new leader"
  expect "$node" "smoke/$leader" "written through $leader"
done

say "starting $leader again"
docker start "$(container "$leader")" >/dev/null
wait_until "$start_deadline_s" "there is a leader, and it reports its index" set_target
wait_until "$caught_up_deadline_s" "$leader applied index $target" has_applied "$leader" "$target"
expect "$leader" "smoke/after-kill?consistency=stale" "new leader"
say "$leader caught up to index $target, and has the new key"

# The client only knows n1, and writes again once n1 is gone.
network=$(docker network ls -q --filter "label=com.docker.compose.project=$project")
docker run -d --name "$project-client" --network "$network" --entrypoint python "$image" -c '
import os, time
from raftkv import Client
with Client("http://n1:8000", timeout=30) as client:
    client.put("smoke/container", "before")
    while len(client.endpoints) < 3:
        time.sleep(0.1)
    print("learned", *client.endpoints)
    while not os.path.exists("/tmp/killed"):
        time.sleep(0.1)
    client.put("smoke/container", "after")' >/dev/null
has_learned() { docker logs "$project-client" 2>&1 | grep learned >/dev/null; }
wait_until "$start_deadline_s" "the client in a container has learned the members" has_learned
discovered=$(docker exec "$(container n2)" raftkv status --discover --output json)
python3 -c '
import json, sys
found = json.loads(sys.argv[1])
sys.exit(sorted(each["reachable"] and each["node"] or "" for each in found) != ["n1", "n2", "n3"])' "$discovered" ||
  fail "status --discover in a container doesn't show each node once: $discovered"
docker kill "$(container n1)" >/dev/null
docker exec "$project-client" touch /tmp/killed || true
[ "$(docker wait "$project-client")" = 0 ] || fail "the client failed without n1: $(docker logs "$project-client" 2>&1)"
expect n2 smoke/container after
docker start "$(container n1)" >/dev/null
wait_until "$start_deadline_s" "n1 has a leader" agrees_on_leader n1
say "a client in a container has survived the loss of its first node"

# Where the engine runs in a virtual machine, its processes can't be killed from here.
if kill -9 "$(docker inspect -f '{{.State.Pid}}' "$(container "$survivor")")" 2>/dev/null; then
  wait_until "$start_deadline_s" "$survivor is started again after a crash" has_restarted "$survivor"
  wait_until "$start_deadline_s" "$survivor has a leader" agrees_on_leader "$survivor"
  say "$survivor crashed, was restarted automatically, and has a leader"
fi
