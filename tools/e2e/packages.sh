#!/usr/bin/env bash
# Build the packages in dist/, and try them in new virtual environments: the wheel as a client, the source distribution as
# a node.
. "$(dirname "$0")/../../scripts/venv.sh"
ensure_venv dev

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
rm -rf dist
"$venv_bin/uv" build --quiet --python "$venv_bin/python" --out-dir dist
ls dist

# install NAME PACKAGE: create the environment $work/NAME with PACKAGE.
install() {
  "$venv_bin/uv" venv --quiet --python "$venv_bin/python" "$work/$1"
  "$venv_bin/uv" pip install --quiet --python "$work/$1" "$2"
}
# try NAME CODE: run Python code there. -P: don't import raftkv from this directory.
try() { "$work/$1/bin/python" -P -c "$2"; }

install client "$(ls dist/*.whl)"
"$work/client/bin/raftkv" --version
try client 'import raftkv; raftkv.Client().close()'
if "$work/client/bin/raftkv" serve --id n1 --data-dir "$work/n1" --cluster n1=127.0.0.1:9001 2>"$work/log"; then
  die 'a node started without the extra "server"'
fi
grep -F "pip install 'raftkv[server]'" "$work/log" || { cat "$work/log" >&2; die "raftkv serve doesn't say what is missing"; }

install node "$(ls dist/*.tar.gz)[server]"
try node '
from raftkv.testing import LocalCluster
with LocalCluster(1) as cluster, cluster.client() as client:
    client.put("hello", "world")
    print("a node of", client.status()["version"], "returned", client.get("hello").text)'
echo "packages: ok, $SECONDS s"
