#!/bin/sh
# Completes and tests a release. `make release` runs this script after it has built the compiled wheels.
# The arguments are the Python versions that must have one.
set -eu
version=$("$PYTHON" -m hatchling version)
image=loadbalancer:$(echo "$version" | tr + -)

# `make wheels` skips a Python that it cannot find, but a release must be complete.
for python in "$@"; do
  "$UV" python find --no-python-downloads "$python" > /dev/null || {
    echo "CPython $python is missing. Install it, or leave it out of WHEEL_PYTHONS." >&2
    exit 1
  }
done

test_wheel() {
  echo "Testing $2"
  UV_PYTHON=$1 PACKAGE=$2 sh tools/test-unlocked.sh build/release
}

LOADBALANCER_COMPILE=0 "$PYTHON" -m hatchling build
test_wheel "$1" "dist/loadbalancer-$version-py3-none-any.whl"
for python in "$@"; do
  test_wheel "$python" dist/loadbalancer-"$version-cp$(echo "$python" | tr -d .)"-*.whl
done

# The tests run the image that Compose builds. It gets the release's tag only if they pass.
# They would otherwise build it again, as pure Python.
LOADBALANCER_COMPILE=1 docker compose build
TEST_PREBUILT_IMAGES=1 "$PYTHON" -m pytest --fail-on-skip tests/docker/test_compose.py
docker tag loadbalancer:latest "$image"

echo "Built and tested the image $image and the wheels of $version in dist/."
