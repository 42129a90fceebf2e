#!/bin/sh
# Resolves the dependencies into the lock files in requirements/, with $UV. `make lock` runs this script.
set -eu

# lock NAME ARGUMENT...
# Each version of Python gets the latest release of a library that supports it.
lock() {
  name=$1
  shift
  "$UV" pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-header \
    --output-file "requirements/$name.lock" "$@"
}

echo uv | lock uv --no-annotate -
echo hatchling | lock build --no-annotate -

# Each of these extends the previous one without changing its versions.
lock runtime pyproject.toml --extra http3
lock server pyproject.toml --extra bookings --extra cluster \
  --constraint requirements/runtime.lock
lock dev pyproject.toml --extra test \
  --constraint requirements/runtime.lock --constraint requirements/server.lock --constraint requirements/build.lock

printf '%s\n' hatchling 'mypy[mypyc]' | lock compile --no-annotate --constraint requirements/dev.lock -
printf '%s\n' furo myst-parser sphinx | lock docs --no-annotate -

# `make test` must need no compiler. This fails if a locked version has no wheel for one of these systems.
for version in 3.11 3.15; do
  for platform in x86_64-manylinux_2_36 aarch64-apple-darwin; do
    MACOSX_DEPLOYMENT_TARGET=14.0 "$UV" pip install --quiet --dry-run --no-deps --only-binary :all: --target build/wheel-check \
      --python-version "$version" --python-platform "$platform" -r requirements/dev.lock
  done
done
