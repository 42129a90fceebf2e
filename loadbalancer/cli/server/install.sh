#!/bin/sh
# Installs or upgrades the load balancer. Run it as root, with the sources on standard input:
#   git archive --format tar.gz HEAD | sudo sh install.sh
# Every step can be repeated, so a second run completes an interrupted one. Only install_packages needs Debian or Ubuntu.

set -eu
umask 022
target=$PREFIX/releases/$RELEASE
# This copy of the options exists only while a switch is unfinished.
backup=$CONFIG.before-setup

# Runs a command, and shows its output only if it fails.
quietly() {
  "$@" >"$work/log" 2>&1 9>&- || { tail -n 30 "$work/log" >&2; return 1; }
}

# Points the link $2 to $1 in one step.
replace_link() {
  ln -sfn "$1" "$2.new"
  mv -T "$2.new" "$2"
}

# Runs the load balancer of the directory $1 as its own user.
run_as_service() (
  python=$1/bin/python
  shift
  cd "$STATE" && setpriv --reuid loadbalancer --regid loadbalancer --init-groups --reset-env \
    env PATH="$PATH:$PREFIX/current/tools/bin" LANG=C.UTF-8 "$python" -P -m loadbalancer "$@"
)

# Runs the command $2… of the release $1 against the admin API, with the admin token if the server has one.
call_admin_api() (
  program=$1/bin/loadbalancer
  shift
  read_token='import sys, tomllib; print(tomllib.load(sys.stdin.buffer).get("admin-token", ""))'
  LB_ADMIN_TOKEN=$(python3 -I -c "$read_token" <"$CONFIG") "$program" "$@" --url "unix:$SOCKET"
)

install_packages() {
  packages="ca-certificates dbus python3-venv"
  [ "$COMPILE" = 0 ] || packages="$packages gcc libc6-dev python3-dev"
  missing=
  for package in $packages; do
    [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing="$missing $package"
  done
  recommends=--no-install-recommends
  if [ "$DOCKER" = 1 ] && ! command -v dockerd >/dev/null; then
    missing="$missing docker.io"
    recommends=--install-recommends # Debian only recommends Docker's CLI and AppArmor.
  fi
  [ -n "$missing" ] || return 0
  echo "Installing$missing"
  # Otherwise, Ubuntu's needrestart may restart the running load balancer.
  export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
  quietly apt-get update
  # shellcheck disable=SC2086
  quietly apt-get install --yes "$recommends" -o DPkg::Lock::Timeout=300 $missing
}

create_user() {
  getent group loadbalancer >/dev/null || groupadd --system loadbalancer
  getent passwd loadbalancer >/dev/null ||
    useradd --system --gid loadbalancer --home-dir "$STATE" --shell /usr/sbin/nologin loadbalancer
  install -d -m 700 -o loadbalancer -g loadbalancer "$STATE"
  [ "$DOCKER" = 0 ] || usermod --append --groups docker loadbalancer
  [ "${SUDO_USER:-root}" != root ] || return 0
  usermod --append --groups loadbalancer "$SUDO_USER"
  [ "$DOCKER" = 0 ] || usermod --append --groups docker "$SUDO_USER"
}

install_release() {
  [ ! -e "$target/complete" ] || return 0
  echo "Installing release $RELEASE"
  [ "$COMPILE" = 0 ] || echo "Compiling it, which takes a few minutes"
  rm -rf "$target"
  quietly /usr/bin/python3 -m venv "$target"
  quietly "$target/bin/pip" install --no-cache-dir --require-hashes --target "$target/tools" -r requirements/uv.lock
  uv=$target/tools/bin/uv
  export UV_NO_CACHE=1 UV_SYSTEM_CERTS=true UV_PYTHON="$target/bin/python" LOADBALANCER_COMPILE="$COMPILE"
  quietly nice "$uv" build --wheel --out-dir wheel --require-hashes --build-constraints requirements/compile.lock
  quietly nice "$uv" pip install --require-hashes --no-deps -r requirements/runtime.lock
  quietly nice "$uv" pip install --compile-bytecode --no-deps wheel/*.whl
  # A process that was started through the link `current` must keep importing its own release when the link moves.
  for folder in "$target"/lib/python*/site-packages; do
    echo 'import os, sys; sys.path[:] = map(os.path.realpath, sys.path)' >"$folder/resolve-links.pth"
  done
  sync --file-system "$target"
  touch "$target/complete"
}

# Writes the configuration with OPTIONS to $CONFIG.new. All other lines stay.
prepare_config() {
  install -d "$(dirname "$CONFIG")"
  [ -e "$CONFIG" ] || install -m 640 -g loadbalancer /dev/null "$CONFIG"
  cp -p "$CONFIG" "$CONFIG.new"
  [ -n "$OPTIONS" ] || return 0
  keys=$(printf '%s\n' "$OPTIONS" | cut -d ' ' -f 1 | paste -s -d '|')
  {
    printf '%s\n' "$OPTIONS"
    awk -v pattern="^ *($keys) *=" '/^ *\[/ { in_table = 1 } in_table || $0 !~ pattern' "$CONFIG"
  } >"$CONFIG.new"
}

install_unit() {
  run_as_service "$PREFIX/current" unit --config "$CONFIG" >"$UNIT.new" &&
    mv "$UNIT.new" "$UNIT" && systemctl daemon-reload && quietly systemctl enable loadbalancer
}

start_service() {
  echo "Starting the load balancer" || true
  install_unit && systemctl restart loadbalancer || return 1
  pid=$(systemctl show --property MainPID --value loadbalancer)
  for _ in $(seq 120); do
    sleep 1
    [ -d "/proc/$pid" ] || break
    if [ -S "$SOCKET" ] && call_admin_api "$target" get /lb/session >/dev/null 2>&1; then
      return 0
    fi
  done
  journalctl --unit loadbalancer --lines 20 --output cat --no-pager >&2
  systemctl stop loadbalancer
  [ -e "$PREFIX/last-good" ] || systemctl disable --quiet loadbalancer
  return 1
}

roll_back() {
  [ -z "$previous" ] || replace_link "$previous" "$PREFIX/current"
  mv "$backup" "$CONFIG"
  exit 1
}

switch_release() {
  previous=$(readlink "$PREFIX/last-good" || true)
  if [ "$previous" = "$target" ] && [ -z "$OPTIONS" ] && [ ! -e "$backup" ] && systemctl is-active --quiet loadbalancer; then
    return 0
  fi
  prepare_config
  trap '' HUP INT PIPE # A lost connection must not leave the switch half done.
  [ -e "$backup" ] || cp -p "$CONFIG" "$backup"
  mv "$CONFIG.new" "$CONFIG"
  replace_link "$target" "$PREFIX/current"
  replace_link "$PREFIX/current/bin/loadbalancer" "$LAUNCHER"
  if systemctl is-active --quiet loadbalancer; then
    echo "Replacing the running load balancer" || true
    quietly call_admin_api "${previous:-$target}" hot-restart || roll_back
    replace_link "$target" "$PREFIX/last-good"
    install_unit
  else
    start_service || roll_back
    replace_link "$target" "$PREFIX/last-good"
  fi
  rm "$backup"
  # The previous release stays, because its process may still be finishing requests.
  [ "$previous" != "$target" ] || return 0
  for release in "$PREFIX"/releases/*; do
    [ "$release" = "$target" ] || [ "$release" = "$previous" ] || rm -rf "$release"
  done
}

mkdir -p "$PREFIX/releases"
exec 9>"$PREFIX/lock"
chmod 600 "$PREFIX/lock"
flock --nonblock 9 || { echo "Waiting for another setup to end" && flock --wait 1800 9; }
work=$PREFIX/build
rm -rf "$work"
mkdir "$work"
trap 'rm -rf "$work"' EXIT
cd "$work"
tar --extract --gzip --touch
exec </dev/null

install_packages
create_user
install_release
switch_release
