#!/usr/bin/env bash
# A queue worker that needs only bash, curl and jq. See docs/guide/queues.md.
if [ $# -lt 2 ]; then
  echo "Usage: $0 QUEUE COMMAND..." >&2
  exit 2
fi
node=http://127.0.0.1:8001
queue=$node/v1/queues/$1
shift

post() { curl --silent --show-error --fail-with-body --max-time 10 --data "$2" "$1"; }

# Renews a lease for as long as this script lives.
renew() {
  while sleep 3 && kill -0 $$; do
    post "$node/v1/leases/$1/keepalive" ''
  done
}

while true; do
  if ! response=$(post "$queue/take?wait=5s" '{"ttl": "10s"}'); then
    echo "can't take a job: $response" >&2
    sleep 1
    continue
  fi
  job=$(jq -c '.job // empty' <<<"$response")
  [ -n "$job" ] || continue

  renew "$(jq .lease <<<"$job")" >/dev/null 2>&1 &
  renewer=$!
  if jq -r '.value_base64 // (.value | @base64)' <<<"$job" | base64 -d | "$@"; then
    response=$(post "$queue/ack" "$(jq '{receipt}' <<<"$job")")
  else
    failure=$(jq --arg error "exit code $?" '{receipt, $error}' <<<"$job")
    response=$(post "$queue/fail" "$failure")
  fi || echo "the job may run again: $response" >&2
  kill $renewer
done
