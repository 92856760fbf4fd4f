#!/usr/bin/env bash
# Test with other packages than those for development, in new virtual environments: ./scripts/e2e versions [PART...].
# Without a PART, it runs both.
#
#   oldest   the smoke test, the HTTP tests, and the tests of sync's parsers, typed values, settings and the plug-ins,
#            with the lowest versions in pyproject.toml
#   django   the Django app's types with django-stubs, and the example project's tests with pytest-django
. "$(dirname "$0")/../../scripts/venv.sh"

[ "$#" -gt 0 ] || set -- oldest django
for part in "$@"; do
  case $part in
    -h | --help) usage tools/e2e/versions.sh; exit ;;
    oldest | django) ;;
    *) die "there is no part named $part. Choose oldest or django" ;;
  esac
done
ensure_venv dev

readonly http_tests=(
  tests/unit/api/test_{accept,bad_input,truncated_bodies,connection_close,connection_limits,connections,drain}.py
  tests/unit/api/test_{history,kv,response,split_requests,waiting_requests,watch}.py
  tests/unit/api/sharding/test_forwarding.py tests/system/api/test_sockets.py
)
readonly value_tests=(
  tests/unit/client/test_{generated_models,live_settings,read_back,typed_json,typed_values,unknown_fields}.py
  tests/unit/test_settings_{source,variables}.py
)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
uv() { "$venv_bin/uv" --quiet "$@"; }

# install OPTIONS...: install raftkv and pytest with these options of uv. Afterwards, $python has them.
install() {
  uv venv --python "$venv_bin/python" "$work/$part"
  python=$work/$part/bin/python
  uv pip install --python "$python" --editable . --requirements pyproject.toml --extra etcd --extra cert "$@"
  uv pip install --python "$python" --constraints requirements.lock hypothesis pytest pytest-asyncio pytest-timeout pytest-xdist
  echo "== $("$python" --version), aiohttp $("$python" -c 'import aiohttp; print(aiohttp.__version__)')"
}

try_oldest() {
  install --resolution lowest-direct --extra apscheduler --extra celery --extra django --extra pydantic
  RAFTKV_TEST_SCALE=0.1 "$python" -m pytest -q -n 3 --no-skips -m "not deep" tests/system/test_smoke.py "${http_tests[@]}" \
    "${value_tests[@]}" tests/unit/cli/test_sync_{env_files,limits}.py tests/system/contrib/test_{apscheduler,celery,django}.py
}

try_django() {
  local example=examples/django_project
  install --constraints requirements.lock
  uv pip install --python "$python" --constraints requirements.lock --requirements pyproject.toml --extra django \
    --extra pydantic mypy django-stubs==6.1.4 pytest-django==4.14.0
  "$python" -m mypy --config-file= --strict --follow-imports silent --cache-dir "$work/mypy" raftkv/contrib/django "$example" ||
    die "the Django app has type errors"
  "$python" -m pytest -q -p no:cacheprovider -p no:asyncio "$example" || die "the tests of $example failed"
  "$python" "$example/manage.py" test shop || die "manage.py test failed in $example"
}

for part in "$@"; do "try_$part"; done
echo "versions ($*): ok, $SECONDS s"
