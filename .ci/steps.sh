# Sourced by .ci/run and .ci/full: installs what their steps need, runs the steps, and reports their times.
#
#   step NAME NEEDS COMMAND...        provides each word of NEEDS, and runs the command once
#   background_step NAME COMMAND...   starts a command at low priority; it must not depend on timing
#   wait_for_background_steps         prints their output, and records their results
#   report                            lists all steps, and fails if one has failed
#
# The caller sets $if_missing to SKIPPED or FAILED. That is the result of a step that can't get what it needs.
# The run continues after a failure, so that it shows all failures.
. "$(dirname "${BASH_SOURCE[0]}")/../scripts/venv.sh"

readonly conda=${XDG_CACHE_HOME:-$HOME/.cache}/raftkv-ci
PATH=$PATH:/usr/sbin:/sbin:$conda/bin
results=()
has_failed=
background_names=() # indexed by process id
background_logs=()

is_root() { [ "$(id -u)" -eq 0 ]; }
have() { command -v "$1" >/dev/null 2>&1; }

# from_debian PROGRAM PACKAGE: install the package, unless the program is installed.
from_debian() {
  have "$1" && return
  is_root && have apt-get || return
  [ -n "${is_apt_updated:-}" ] || { apt-get update -qq && is_apt_updated=1; }
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$2" >/dev/null
}

# from_conda PROGRAM PACKAGE: the same for conda-forge. Each package gets an environment of its own.
from_conda() {
  have "$1" || { conda_install "$@" && mkdir -p "$conda/bin" && ln -sf "$conda/$1/bin/$1" "$conda/bin/"; }
}
conda_install() {
  have micromamba && micromamba create --quiet --yes --prefix "$conda/$1" --channel conda-forge "$2"
}

provide_docker() {
  local make_base_image=../shared/docker/make-base-image plugins=${DOCKER_CONFIG:-$HOME/.docker}/cli-plugins

  # Where there is no image registry, a script beside the checkout may install an engine and make the base image.
  if is_root && [ -f "$make_base_image" ]; then bash "$make_base_image" || return; fi
  docker info >/dev/null 2>&1 || return
  docker compose version >/dev/null 2>&1 && return
  conda_install docker-compose docker-compose && mkdir -p "$plugins" &&
    ln -sf "$conda/docker-compose/bin/docker-compose" "$plugins/"
}

# provide NEED: install it if that is necessary. After a failure, $why has the reason.
provide() {
  why="$1 isn't here, and can't be installed. That needs root, apt-get and micromamba"
  case $1 in
    root) why="it needs root"; is_root ;;
    docker) why="it needs a running Docker engine, and docker compose"; provide_docker ;;
    # Only exit code 3 means that the release is missing. A crash is no reason to skip the step.
    last-release) why=$("$venv_bin/python" -m tools.e2e.last_release 2>&1) || [ "$?" -ne 3 ] ;;
    actionlint | shellcheck | traefik) from_conda "$1" "$1" ;;
    helm) from_conda helm kubernetes-helm ;;
    minio) from_conda minio minio-server ;;
    weed) from_conda weed seaweedfs ;;
    etcd) from_debian /usr/bin/etcd etcd-server && from_debian /usr/bin/etcdctl etcd-client ;;
    h2load) from_debian h2load nghttp2-client ;;
    ip) from_debian ip iproute2 ;;
    mkfs.ext4) from_debian mkfs.ext4 e2fsprogs ;;
    mkfs.xfs) from_debian mkfs.xfs xfsprogs ;;
    postgresql) compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || from_debian initdb postgresql ;;
    promtool) from_debian promtool prometheus ;;
    systemd-analyze) from_debian systemd-analyze systemd ;;
    wirefilter) from_debian vde_switch vde-switch && from_debian wirefilter vde-wirefilter ;;
    *) from_debian "$1" "$1" ;;
  esac </dev/null
}

# record RESULT SECONDS TEXT
record() {
  local line
  line=$(printf '%-7s %5s s  %s' "$@")
  results+=("$line")
  echo "==== $line"
  [ "$1" != FAILED ] || has_failed=1
}

step() {
  local name=$1 needs=$2 need began=$SECONDS result=ok
  shift 2
  printf '\n==== %s\n' "$name"
  for need in $needs; do
    provide "$need" || { record "$if_missing" "$((SECONDS - began))" "$name: $why"; return; }
  done
  "$@" || result=FAILED
  record "$result" "$((SECONDS - began))" "$name"
}

background_step() {
  local log
  log=$(mktemp)
  # Without this trap, Ctrl-C wouldn't stop the command: a script's background jobs ignore SIGINT.
  (trap - INT; exec nice -n 19 "${@:2}") >"$log" 2>&1 &
  background_names[$!]=$1
  background_logs[$!]=$log
}

# A step's recorded time is only how long it delays the run.
wait_for_background_steps() {
  local pid
  for pid in "${!background_names[@]}"; do
    step "${background_names[pid]} (in the background)" "" wait_and_print "$pid" "${background_logs[pid]}"
  done
  background_names=()
}

# wait_and_print PID LOG
wait_and_print() {
  local status=0
  wait "$1" || status=$?
  cat "$2"
  rm "$2"
  return "$status"
}

report() {
  wait_for_background_steps
  printf '\n==== All steps, %s s\n' "$SECONDS"
  printf '%s\n' "${results[@]}"
  [ -z "$has_failed" ]
}
