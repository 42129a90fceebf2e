#!/bin/sh
# Installs, upgrades or repairs the load balancer. Run it as root, with the sources on standard input:
#   git archive --format tar.gz HEAD | sudo sh install.sh
# Every step can be repeated, so a second run completes an interrupted one. Only the package steps need Debian or Ubuntu.

set -eu
umask 022
# This copy of the options exists only while a switch is unfinished. Meanwhile, a new release leaves the saved state
# as the previous one can read it.
backup=$CONFIG.before-setup
is_built=0

# Prints progress. A lost connection must not end the script.
say() {
  echo "$@" || true
}

# Runs a command, and shows its output only if it fails.
quietly() {
  "$@" >"$work/log" 2>&1 9>&- || { tail -n 30 "$work/log" >&2; return 1; }
}

# Says what has failed ($2), with the end of the journal of the unit $1.
report_unit() {
  echo "$2. The end of \`journalctl --unit $1\`:" >&2 || true
  journalctl --unit "$1" --lines 20 --output cat --no-pager >&2 || true
}

# Points the link $2 to $1 in one step.
replace_link() {
  ln -sfn "$1" "$2.new"
  mv -T "$2.new" "$2"
}

# Writes standard input to the file $2 in one step, with the mode $1.
replace_file() {
  mkdir -p "$(dirname "$2")" && cat >"$2.new" && chmod "$1" "$2.new" && mv -T "$2.new" "$2"
}

# Packages

is_apt_updating() {
  lslocks --noheadings --notruncate --output PATH | grep -q '^/var/lib/apt/lists/lock'
}

# apt waits for the lock of dpkg, but not for that of its lists, which a server holds soon after it has booted.
update_package_lists() {
  for attempt in $(seq 200); do
    if is_apt_updating; then
      [ "$attempt" -gt 1 ] || say "Waiting for another apt-get update to end"
      sleep 3
    elif apt-get update >"$work/log" 2>&1 9>&-; then
      return 0
    elif ! is_apt_updating; then
      break
    fi
  done

  # One broken source fails the whole update, although the other sources may have every package.
  tail -n 5 "$work/log" >&2 || true
  say "warning: apt-get update has failed, so setup continues with the package lists that apt has" >&2
}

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

  if [ -n "$missing" ]; then
    say "Installing$missing"
    # Otherwise, Ubuntu's needrestart may restart the running load balancer.
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
    update_package_lists
    # shellcheck disable=SC2086
    quietly apt-get install --yes "$recommends" -o DPkg::Lock::Timeout=300 $missing
  fi

  python=$(find_system_python)
  if [ -z "$python" ]; then
    echo "/usr/bin/python3 is missing; reinstall the system's Python packages with apt" >&2
    exit 1
  fi

  # After an upgrade of the system, python3 is another minor version, and `apt autoremove` would delete this one.
  quietly apt-mark manual ca-certificates dbus python3-venv "$python"
}

start_docker() {
  [ "$DOCKER" = 1 ] && ! is_docker_responding || return 0

  # A restart would stop every container, so an engine that runs but hangs is left to the user.
  say "Starting Docker"
  systemctl reset-failed docker.service docker.socket 2>/dev/null || true
  quietly systemctl enable --now docker && is_docker_responding && return 0
  report_unit docker "Docker does not respond"
  exit 1
}

create_user() {
  getent group loadbalancer >/dev/null || groupadd --system loadbalancer
  if ! getent passwd loadbalancer >/dev/null; then
    useradd --system --gid loadbalancer --home-dir "$STATE" --shell /usr/sbin/nologin loadbalancer
    # If the user was deleted, its files still have the former ID.
    [ ! -d "$STATE" ] || chown --recursive --from "$(stat --format %u "$STATE")" loadbalancer: "$STATE"
  fi
  install -d -m 700 -o loadbalancer -g loadbalancer "$STATE"
  [ "$DOCKER" = 0 ] || usermod --append --groups docker loadbalancer

  [ "${SUDO_USER:-root}" != root ] || return 0
  usermod --append --groups loadbalancer "$SUDO_USER"
  [ "$DOCKER" = 0 ] || usermod --append --groups docker "$SUDO_USER"
}

# The release

# Runs a command that must not take the CPU, the disk or the memory from the running sites. `nice` alone would
# not do, because the kernel first divides the CPU among control groups. If memory runs out, this command is killed.
run_with_low_priority() {
  limit=$(awk '$1 == "MemAvailable:" { print int($2 * 0.9) }' /proc/meminfo)
  systemd-run --scope --quiet --collect --property CPUWeight=1 --property IOWeight=1 \
    --property "MemoryMax=${limit}K" --property MemorySwapMax=0 \
    choom --adjust 1000 -- nice --adjustment 19 ionice --class best-effort --classdata 7 "$@"
}

# Builds the wheel, compiled if $1 is 1. The command $2 runs the build.
build_wheel() {
  "$2" env LOADBALANCER_COMPILE="$1" "$work/tools/bin/uv" build --python "/usr/bin/$python" \
    --wheel --out-dir wheel --require-hashes --build-constraints requirements/compile.lock
}

# Sets `target` to the directory of the release, and installs the release there unless it is intact.
# `parse_facts` reads the parts of that directory's name.
install_release() {
  pure=$PREFIX/releases/${RELEASE}_${python}_pure
  target=$pure
  [ "$COMPILE" = 0 ] || target=$PREFIX/releases/${RELEASE}_${python}_compiled
  ! is_intact "$target" || return 0

  say "Installing release $RELEASE"
  export UV_NO_CACHE=1 UV_SYSTEM_CERTS=true
  quietly "/usr/bin/$python" -m venv "$work/pip"
  quietly "$work/pip/bin/pip" install --no-cache-dir --require-hashes --target "$work/tools" -r requirements/uv.lock

  if [ "$COMPILE" = 1 ]; then
    say "Compiling it, which takes a few minutes"
    if ! build_wheel 1 run_with_low_priority >"$PREFIX/compile.log" 2>&1 9>&-; then
      say "note: compiling has failed, as it does when memory runs out, so the server gets the pure Python build," \
        "which is slower; see $PREFIX/compile.log"
      target=$pure
      ! is_intact "$target" || return 0
    fi
  fi
  [ "$target" != "$pure" ] || quietly build_wheel 0 nice

  create_environment
  is_built=1
}

create_environment() {
  rm -rf "$target"
  quietly "/usr/bin/$python" -m venv --without-pip "$target"
  mv "$work/tools" "$target/tools"
  for requirements in "--require-hashes -r requirements/runtime.lock" "--compile-bytecode wheel/*.whl"; do
    # shellcheck disable=SC2086
    quietly nice "$target/tools/bin/uv" pip install --python "$target/bin/python" --no-deps $requirements
  done

  # A process that was started through the link `current` must keep importing its own release when the link moves.
  echo 'import os, sys; sys.path[:] = map(os.path.realpath, sys.path)' >"$target/lib/$python/site-packages/resolve-links.pth"
  keep_sources

  (cd "$target" && find . -type f ! -name '*.pyc' -exec sha256sum {} +) >"$work/checksums"
  sync --file-system "$target"
  replace_file 644 "$target/complete" <"$work/checksums"
}

# Leaves the sources and a copy of this script in the release, for the unit loadbalancer-rebuild.
keep_sources() {
  cp "$work/sources.tar.gz" "$target"
  {
    echo "PATH='$PATH' PREFIX='$PREFIX' CONFIG='$CONFIG' RELEASE='$RELEASE' COMPILE=0 DOCKER=0 IS_REBUILD=1"
    cat loadbalancer/cli/server/common.sh loadbalancer/cli/server/install.sh
  } >"$target/rebuild.sh"
}

# Files outside the release

# Runs the current release as the load balancer's own user, with the PATH that the applications get.
run_as_service() (
  search_path=$(echo "$PATH" | sed "s|:/usr/sbin:|:$PREFIX/bin&|"):$PREFIX/current/tools/bin
  cd "$STATE" && setpriv --reuid loadbalancer --regid loadbalancer --init-groups --reset-env \
    env PATH="$search_path" LANG=C.UTF-8 "$PREFIX/current/bin/python" -P -m loadbalancer "$@"
)

print_rebuild_unit() {
  cat <<UNIT
# If an upgrade of the system has removed the load balancer's Python, this installs the release for the new one.
[Unit]
Description=Reinstall the load balancer for the system's Python
ConditionFileIsExecutable=!$PREFIX/current/bin/python
ConditionPathExists=$PREFIX/current/rebuild.sh
Wants=network-online.target
After=network-online.target
Before=loadbalancer.service

[Service]
Type=oneshot
# Each start of the load balancer tries again, so a failure must take some time.
ExecStart=/bin/sh -c "sh $PREFIX/current/rebuild.sh <$PREFIX/current/sources.tar.gz || { sleep 20; exit 1; }"

[Install]
WantedBy=loadbalancer.service
UNIT
}

print_needrestart_hook() {
  cat <<'SCRIPT'
#!/bin/sh
# needrestart runs this after a library update. Unlike `systemctl restart`, a hot restart stops no site or database.
exec systemctl kill --signal=USR2 --kill-who=main loadbalancer
SCRIPT
}

print_python_wrapper() {
  cat <<'SCRIPT'
#!/bin/sh
# Applications run Python under its versioned name, so their virtual environments survive an upgrade of the system.
exec "$(readlink -f /usr/bin/python3)" "$@"
SCRIPT
}

install_system_files() {
  rebuild_unit=$(dirname "$UNIT")/loadbalancer-rebuild.service
  hook=/etc/needrestart/restart.d/loadbalancer.service
  run_as_service unit --config "$CONFIG" >"$work/unit" &&
    replace_file 644 "$UNIT" <"$work/unit" &&
    print_rebuild_unit | replace_file 644 "$rebuild_unit" &&
    print_needrestart_hook | replace_file 755 "$hook" &&
    print_python_wrapper | replace_file 755 "$PREFIX/bin/python3" &&
    systemctl daemon-reload &&
    quietly systemctl enable loadbalancer loadbalancer-rebuild &&
    sha256sum "$UNIT" "$rebuild_unit" "$hook" "$PREFIX/bin/python3" >"$CHECKSUMS"
}

# Writes the configuration with OPTIONS to $CONFIG.new. All other lines stay.
prepare_config() {
  install -d "$(dirname "$CONFIG")"
  [ -s "$CONFIG" ] || [ ! -s "$CONFIG_COPY" ] || install -m 640 "$CONFIG_COPY" "$CONFIG"
  [ -e "$CONFIG" ] || install -m 640 /dev/null "$CONFIG"
  chgrp loadbalancer "$CONFIG"
  chmod g+r "$CONFIG"

  cp -p "$CONFIG" "$CONFIG.new"
  [ -n "$OPTIONS" ] || return 0
  keys=$(printf '%s\n' "$OPTIONS" | cut -d ' ' -f 1 | paste -s -d '|')
  {
    printf '%s\n' "$OPTIONS"
    awk -v pattern="^ *($keys) *=" '/^ *\[/ { in_table = 1 } in_table || $0 !~ pattern' "$CONFIG"
  } >"$CONFIG.new"
}

# The switch

# Waits up to $1 seconds for the admin API of the process that runs now. It fails as soon as that process has ended.
wait_for_response() {
  pid=$(systemctl show --property MainPID --value loadbalancer)
  deadline=$(($(date +%s) + $1))
  while [ -d "/proc/$pid" ] && [ "$(date +%s)" -lt "$deadline" ]; do
    ! is_responding || return 0
    sleep 1
  done
  return 1
}

# A new release may respond, and then exit because it cannot start the applications. If it keeps running
# while they are down, it is no worse than the previous one.
wait_until_stable() {
  [ "${fallback:-$target}" != "$target" ] || return 0
  for attempt in $(seq 12); do
    sleep 5
    [ -d "/proc/$pid" ] || return 1
    ! ask_admin_api /lb/health >/dev/null || return 0
  done
}

start_service() {
  say "Starting the load balancer"
  install_system_files || return 1
  systemctl restart loadbalancer && wait_for_response 120 && wait_until_stable && return 0

  report_unit loadbalancer "The load balancer does not start"
  # On a server that has served, systemd keeps trying, so the sites return as soon as the cause is gone.
  [ -n "$previous" ] || systemctl disable --now --quiet loadbalancer
  return 1
}

hot_restart() {
  say "Replacing the running load balancer"
  (
    LB_ADMIN_TOKEN=$(read_admin_token) && export LB_ADMIN_TOKEN
    "${fallback:-$target}/bin/loadbalancer" hot-restart --url "unix:$SOCKET" >"$work/log" 2>&1 9>&- && exit
    [ $? != 3 ] || exit 0 # The new release serves, and `setup` ends by showing what it has refused.
    tail -n 30 "$work/log" >&2 || true
    exit 1
  )
}

roll_back() {
  # A new release that is only slow would upgrade the state as soon as the copy of the options is gone.
  is_replaced=0
  if [ "$action" = start_service ] && [ "${fallback:-$target}" != "$target" ]; then
    is_replaced=1
    systemctl stop loadbalancer || true
  fi

  [ -z "$fallback" ] || replace_link "$fallback" "$PREFIX/current"
  mv "$backup" "$CONFIG"
  if [ "$is_replaced" = 1 ] && start_service; then
    echo "The previous release serves again." >&2 || true
  fi
  exit 1
}

# Succeeds if the running load balancer may have other code or other options than the installed ones.
is_outdated() {
  [ "$previous" != "$target" ] || [ "$is_built" = 1 ] || [ -n "$OPTIONS" ] || [ -e "$backup" ] ||
    has_unread_config
}

switch_release() {
  previous=$(readlink "$PREFIX/last-good" || true)
  fallback=
  [ -z "$previous" ] || ! is_intact "$previous" || fallback=$previous
  action=start_service
  if [ "$NEEDS_RESTART" = 0 ] && wait_for_response 60; then
    action=true
    ! is_outdated || action=hot_restart
  fi

  prepare_config
  trap '' HUP INT PIPE # A lost connection must not leave the switch half done.
  [ -e "$backup" ] || cp -p "$CONFIG" "$backup"
  mv "$CONFIG.new" "$CONFIG"
  replace_link "$target" "$PREFIX/current"
  replace_link "$PREFIX/current/bin/loadbalancer" "$LAUNCHER"
  "$action" || roll_back

  replace_link "$target" "$PREFIX/last-good"
  [ "$action" = start_service ] || install_system_files
  install -m 600 "$CONFIG" "$CONFIG_COPY"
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
if ! flock --nonblock 9; then
  # A rebuild must not wait, because the setup that holds the lock waits for it when it starts the load balancer.
  [ "$IS_REBUILD" = 0 ] || exit 0
  say "Waiting for another setup to end"
  flock --wait 1800 9
fi

# /tmp may be too small, take up memory, or forbid running programs.
work=$PREFIX/build
export TMPDIR="$work/tmp"
rm -rf "$work"
mkdir -p "$TMPDIR" "$work/sources"
trap 'rm -rf "$work"' EXIT
cd "$work/sources"
cat >"$work/sources.tar.gz"
tar --extract --gzip --touch --no-same-owner --file "$work/sources.tar.gz"
exec </dev/null

install_packages
if [ "$IS_REBUILD" = 1 ]; then
  install_release
  replace_link "$target" "$PREFIX/current"
  replace_link "$target" "$PREFIX/last-good"
else
  start_docker
  create_user
  install_release
  switch_release
fi
