# shellcheck shell=bash disable=SC2034
# Settings and functions that the scripts in this directory share.
set -euo pipefail

TOOLS=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# Downloaded programs stay here between runs. Delete the directory to update them.
CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/loadbalancer-ci
# The servers keep their data, sockets and logs here. The path of a socket must be short.
RUNTIME=${CI_RUNTIME_DIR:-/var/tmp/loadbalancer-ci}
PYTHON_VERSION=$(<"$TOOLS/../../.python-version")
BASE_IMAGE=python:$PYTHON_VERSION-slim
# The earlier releases that the tests run name this image.
FORMER_BASE_IMAGE=python:3.13-slim
# The cache comes last, so that its newest Python does not become the default of uv.
PATH=$PATH:/usr/sbin:$CACHE/bin

makefile_default() { sed -n "s/^$1 ?= //p" "$TOOLS/../../Makefile"; }

# conda-forge builds Python with profile-guided optimization. The machine's Python may lack that, and is then slower.
OPTIMIZED_PYTHON=$CACHE/python$PYTHON_VERSION/bin/python$PYTHON_VERSION

log() { echo "${0##*/}: $*" >&2; }

fail() {
  log "$@"
  exit 1
}

# Prints the comment at the top of the script.
usage() {
  sed -n '2,/^$/s/^# \?//p' "$0" >&2
  exit 2
}

require_root() { ((EUID == 0)) || fail "this script needs root; run it with sudo"; }

# wait_until SECONDS COMMAND...
wait_until() {
  local deadline=$((SECONDS + $1))
  shift
  until "$@" &>/dev/null; do
    ((SECONDS < deadline)) || return 1
    sleep 0.1
  done
}

# A sandbox is a PID namespace and a mount namespace, identified by a directory. When its init process ends, the kernel
# ends all its processes and releases its mounts, so a Docker Engine in it leaves nothing behind.

# start_sandbox DIRECTORY SETUP COMMAND...
# COMMAND ends in `unshare`, with options for any further namespaces. SETUP is shell code that runs first in the sandbox.
start_sandbox() {
  local directory=$1
  local setup=$2
  shift 2
  mkdir -p "$directory"
  SANDBOX=$directory setsid "$@" --mount --propagation private --pid --fork --mount-proc \
    bash -ec "cd /; $setup; exec tini-static -- sleep infinity" &>"$directory/init.log" </dev/null &
  wait_until 30 pgrep --parent $! --exact tini-static || fail "cannot create namespaces: $(<"$directory/init.log")"
  pgrep --parent $! >"$directory/init.pid"
}

# Prints the PID of a sandbox's init process. PIDs are reused, so the process must also name the directory.
sandbox_pid() {
  local pid
  pid=$(cat "$1/init.pid" 2>/dev/null) && grep -qszxF "SANDBOX=$1" "/proc/$pid/environ" && echo "$pid"
}

kill_sandbox() {
  local pid
  pid=$(sandbox_pid "$1") || return 0
  kill -KILL "$pid"
  wait_until 60 test ! -d "/proc/$pid" || fail "process $pid did not end"
}

# Prints the parent cgroup for the containers of a sandbox.
sandbox_cgroup() { echo "/ci${1//\//-}"; }

remove_cgroups() {
  local cgroup
  cgroup=$(sandbox_cgroup "$1")
  find "/sys/fs/cgroup$cgroup" /sys/fs/cgroup/*"$cgroup" -depth -type d -delete 2>/dev/null || true
}

remove_sandbox() {
  kill_sandbox "$1"
  remove_cgroups "$1"
  rm -rf --one-file-system "$1"
}

# wait_for_engine SOCKET LOG
wait_for_engine() {
  wait_until 120 curl --fail --max-time 10 --unix-socket "$1" http://localhost/_ping ||
    fail "the Docker Engine did not start: $(tail -n 20 "$2")"
}
