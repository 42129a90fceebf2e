#!/bin/sh
# Installs the project without the lock files into the folder $1, and tests that installation. Further arguments go to pytest.
# `make test-unlocked` runs this script, and selects the Python and the versions with UV_PYTHON and UV_RESOLUTION.
# PACKAGE names a wheel to install instead of the checkout.
set -eu
folder=$1
shift

rm -rf "$folder"
"$UV" venv --quiet --no-project "$folder/venv"
unset UV_PYTHON
install() { "$UV" pip install --quiet --python "$folder/venv" "$@"; }
install "${PACKAGE:-.}[http3,bookings,cluster]"
"$UV" pip list --quiet --python "$folder/venv" --format freeze | paste -s -d ' ' -

# The test tools keep their locked versions, because they are not the subject. They leave the installed packages alone.
unset UV_RESOLUTION
grep -oE '^(pytest(-asyncio|-timeout|-xdist)?|hypothesis|trustme|websockets)==[^ ]+' requirements/dev.lock | install -r -

# The copy has no `loadbalancer` folder, so the tests import the installed package.
cp -r server analysis tests tools conftest.py pyproject.toml "$folder"
cd "$folder"
PATH=$PWD/venv/bin:$PATH
python --version
loadbalancer --version

# The first file runs the installed command as a user does. The others cover the libraries that have an upper bound.
exec python -m pytest -n 2 --dist loadscope \
  tests/e2e/install/test_installed_command.py \
  tests/e2e/protocols/test_chunked_body_limits.py \
  tests/e2e/admin/test_admin_api.py \
  tests/e2e/core/test_contract.py \
  tests/e2e/deploy/test_deploy.py::test_deploy_and_rollback_commands \
  tests/e2e/protocols/test_http2.py \
  tests/e2e/protocols/test_http3_protocol.py \
  tests/e2e/samples/test_sample_replica.py \
  tests/unit/admin \
  tests/unit/backends/docker/test_engine_client.py \
  tests/unit/proxy/http2/test_cancellations.py::test_later_goaway_does_not_raise_the_last_stream_id \
  tests/unit/util/test_fifo_lock.py \
  tests/unit/platform/standby \
  "$@"
