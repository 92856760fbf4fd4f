#!/usr/bin/env bash
# Build the packages with scripts/build, and test each in a clean environment. The arguments are the parts, as for that script.
# The chart is only rendered here, because its installation needs Kubernetes: see `./scripts/e2e chart --help`.
. "$(dirname "$0")/../../scripts/venv.sh"

[ "$#" -gt 0 ] || set -- python image chart
./scripts/build "$@"
version=$(raftkv_version)
work=$(mktemp -d)
container=
trap 'rm -rf "$work"; [ -z "$container" ] || docker rm --force --volumes "$container" >/dev/null' EXIT

# install NAME PACKAGE: install PACKAGE in the environment $work/NAME, which is created if it is missing.
install() {
  [ -d "$work/$1" ] || "$venv_bin/uv" venv --quiet --python "$venv_bin/python" "$work/$1"
  "$venv_bin/uv" pip install --quiet --python "$work/$1" "$2"
}
# try NAME CODE: run Python code there. With -P, raftkv isn't imported from this directory.
try() { "$work/$1/bin/python" -P -c "$2"; }

# start_node NAME: check that the environment has all files of the package, and that a node works there.
start_node() {
  try "$1" '
import urllib.request
from pathlib import Path
import raftkv
from raftkv.testing import LocalCluster
installed = Path(raftkv.__file__).parents[1]
files = [path for path in Path("raftkv").rglob("[!.]*") if path.is_file() and path.suffix != ".pyc"]
missing = [name for name in files if not (installed / name).exists()]
assert not missing, f"the package lacks {missing}"
with LocalCluster(1) as cluster, cluster.client() as client:
    client.put("hello", "world")
    assert b"<html" in urllib.request.urlopen(f"{cluster.endpoints}/ui").read()
    print("a node of", client.status()["version"], "returned", client.get("hello").text)'
}

try_python() {
  local wheel=dist/raftkv-$version-py3-none-any.whl
  install wheel "$wheel"
  "$work/wheel/bin/raftkv" --version
  try wheel '
import importlib.util, raftkv
assert importlib.util.find_spec("apsw") is None, "apsw is installed, but only nodes need it"
for name in set(raftkv.__all__) - {"Node", "node_config"}:
    getattr(raftkv, name)
raftkv.Client().close()'
  "$venv_bin/python" -m tools.e2e.without_extras "$work/wheel/bin/raftkv"
  install wheel "${wheel}[server]"
  start_node wheel

  install backup "${wheel}[backup]"
  try backup 'import raftkv.backup.continuous.replay, raftkv.backup.continuous.runner'

  install source "dist/raftkv-$version.tar.gz[server]"
  start_node source
}

try_image() {
  # The name is removed first, so that it can only come from the file. The layers stay, as the cache of later builds.
  docker rmi --no-prune "raftkv:$version" >/dev/null 2>&1 || true
  docker load --quiet --input "dist/raftkv-$version-image.tar"
  container=$(docker run --detach --network none "raftkv:$version")
  local deadline=$((SECONDS + 90))
  until docker exec "$container" raftkv put hello world 2>"$work/log"; do
    [ "$SECONDS" -lt "$deadline" ] || { cat "$work/log" >&2; docker logs "$container"; die "the image's node accepts no write"; }
    sleep 0.5
  done
  [ "$(docker exec "$container" raftkv get hello)" = world ] || die "the image's node doesn't return the value"
  docker exec "$container" raftkv --version | grep -F "$version" || die "the image isn't of version $version"
}

try_chart() {
  helm lint --quiet "dist/raftkv-$version.tgz"
  helm template raftkv "dist/raftkv-$version.tgz" >"$work/chart.yaml"
  grep -E -m 1 "image: \"?raftkv:$version\"?$" "$work/chart.yaml" || die "the chart doesn't use the image raftkv:$version"
}

for part in "$@"; do
  case $part in
    -h | --help) exit ;;
    *) "try_$part" ;;
  esac
done
echo "packages ($*): ok, $SECONDS s"
