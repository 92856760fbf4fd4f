#!/usr/bin/env bash
# `rclone serve s3` of rclone 1.73.3 differs from Amazon's S3 in two ways:
# - It answers a request for a range with the right bytes, but with the status 200 instead of 206.
# - It replaces an object although the request has "If-None-Match: *", which should give 412.
#
# Seen:
#   range: cde 200
#   conditional write: 200
#   content: replaced
set -euo pipefail
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create --quiet --yes --prefix "$work/env" --channel conda-forge rclone=1.73.3 >/dev/null
mkdir -p data/bucket
printf abcdefgh >data/bucket/object
env/bin/rclone serve s3 --config /dev/null --addr 127.0.0.1:18931 data 2>log &
server=$!
url=http://127.0.0.1:18931/bucket/object
curl -s -o /dev/null --retry 20 --retry-delay 1 --retry-connrefused "$url"
{
  echo "range: $(curl -s -r 2-4 -w ' %{http_code}' "$url")"
  echo "conditional write: $(printf replaced >new && curl -s -T new -H 'If-None-Match: *' -w '%{http_code}' "$url")"
  echo "content: $(curl -s "$url")"
} | tee seen
diff - seen <<'EXPECTED'
range: cde 200
conditional write: 200
content: replaced
EXPECTED
