# Sourced by the other scripts: goes to the repository, creates a virtual environment, and installs raftkv there.
#
#   ensure_venv [dev]          afterwards, $venv_bin is the environment's bin directory
#   run_python ARGUMENTS...    runs the environment's Python
#
# VENV_DIR: the environment (default: .venv). PYTHON: the interpreter (default: the first suitable one). The installation is
# editable, and has the versions of requirements.lock. It is repeated only if that file, pyproject.toml or the checkout's
# path has changed. Must work with bash 3.2 (macOS).

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
venv_dir=${VENV_DIR:-.venv}
venv_bin=$venv_dir/bin
unset PYTHONDONTWRITEBYTECODE # else tests and libraries are compiled in every process
[ -z "${PIP_INDEX_URL:-}" ] || export UV_DEFAULT_INDEX=${UV_DEFAULT_INDEX:-$PIP_INDEX_URL} # uv ignores the settings of pip

say() { printf '%s\n' "$*" >&2; }
die() { say "$(basename "$0"): $*"; exit 1; }
usage() { sed -n '1d; /^#/!q; s/^# \{0,1\}//p' "${1:-scripts/$(basename "$0")}"; } # the comment at the top of the script
raftkv_version() { sed -n 's/^__version__ = "\(.*\)"$/\1/p' raftkv/base/version.py; }

# Whether a Python was built without optimizations, as pyenv does by default: it takes twice as long for everything.
# Debian's is optimized, but has neither this flag nor this option.
is_slow() {
  "$1" -c 'import sys, sysconfig
sys.exit(not sysconfig.get_config_var("PGO_PROF_USE_FLAG")
         or "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""))' >/dev/null 2>&1
}

is_new_enough() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 15))' >/dev/null 2>&1; }

# Prints the first Python that is new enough and can create environments, preferably one that is fast.
find_python() {
  local candidate found_old="" found_bare="" found_slow=""
  for candidate in ${PYTHON:-python3 /usr/bin/python3 python3.15 python}; do
    # Run it: a pyenv shim may exist for a version that isn't installed.
    if ! is_new_enough "$candidate"; then
      found_old="$found_old $candidate"
    elif ! "$candidate" -c 'import venv, ensurepip' >/dev/null 2>&1; then
      found_bare="$found_bare $candidate"
    elif is_slow "$candidate"; then
      found_slow=${found_slow:-$candidate}
    else
      printf '%s\n' "$candidate"
      return 0
    fi
  done
  [ -z "$found_slow" ] || { printf '%s\n' "$found_slow"; return 0; }
  if [ -n "$found_bare" ]; then
    say "Found Python ($(echo $found_bare)), but its venv and ensurepip modules are missing."
    say "Debian, Ubuntu: apt install python3-venv (or python3.15-venv). Then try again."
  else
    say "raftkv needs Python 3.15 or newer, but none was found (tried:$found_old)."
    say "Install it from https://www.python.org/downloads/, or with 'uv python install 3.15', and try again."
    say "If it isn't on the PATH: PYTHON=/path/to/python3.15 $0"
  fi
  return 1
}

# Identifies what the environment was made from.
venv_stamp() { printf '%s\n%s\n' "$PWD" "$1"; cksum pyproject.toml requirements.lock; }

ensure_venv() {
  make_venv "$@"
  # With PYTHONDONTWRITEBYTECODE, every node would compile raftkv at startup, which takes a third of that time.
  "$venv_bin/python" -m compileall -q raftkv >&2 || say "Can't precompile raftkv. Nodes will start more slowly."
}

run_python() {
  ensure_venv
  exec "$venv_bin/python" "$@"
}

# Creates the environment if there is none or its Python is too old, and installs the locked version of uv there.
ensure_uv() {
  local python
  if ! is_new_enough "$venv_bin/python" || ! "$venv_bin/python" -m pip --version >/dev/null 2>&1; then
    if [ -e "$venv_dir" ] && [ ! -f "$venv_dir/pyvenv.cfg" ] && [ -n "$(ls -A "$venv_dir")" ]; then
      die "$venv_dir is not a virtual environment. Move it, or set VENV_DIR"
    fi
    python=$(find_python) || exit 1
    say "Creating $venv_dir with $("$python" --version), $(command -v "$python")"
    # --clear: an interrupted run may have left an incomplete environment.
    "$python" -m venv --clear "$venv_dir" || die "Can't create $venv_dir. Is the disk full, or the directory read-only?"
  fi
  sed -n '/^uv==/,/[^\\]$/p' requirements.lock |
    "$venv_bin/python" -m pip install -qq --disable-pip-version-check --requirement /dev/stdin ||
    die "pip can't install uv, see above. Without direct access to PyPI, set PIP_INDEX_URL."
}

make_venv() {
  local kind=${1:-node} stamp=$venv_dir/raftkv-installed
  # An environment with the development tools is also fine without "dev".
  [ -x "$venv_bin/raftkv" ] && [ -f "$stamp" ] && {
    [ "$(cat "$stamp")" = "$(venv_stamp dev)" ] && return 0
    [ "$(cat "$stamp")" = "$(venv_stamp "$kind")" ] && return 0
  }
  ensure_uv
  say "Installing raftkv in $venv_dir. This may take a minute."
  rm -f "$stamp"
  local wanted=(--editable ".[etcd,cert]" --compile-bytecode)
  [ "$kind" != dev ] || wanted=(--editable ".[dev]" --group docs --group examples) # most modules of these tools are never imported
  "$venv_bin/uv" pip install --quiet --python "$venv_bin/python" --constraints requirements.lock "${wanted[@]}" ||
    die "uv can't install raftkv, see above. If you have changed its dependencies, run ./scripts/lock."
  venv_stamp "$kind" >"$stamp"
}
