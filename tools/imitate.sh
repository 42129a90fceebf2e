#!/bin/sh
# Runs a command on Linux, but hides from its Python processes what macOS or Windows lacks.
# This finds needless assumptions. It does not show that the command works on the real system.
#
#   sh tools/imitate.sh macos|windows COMMAND...
set -eu

imitation=$(cd "$(dirname "$0")/.." && pwd)/tests/support/imitation/${1:-}
if [ $# -lt 2 ] || [ ! -d "$imitation" ]; then
  echo "usage: sh $0 macos|windows COMMAND..." >&2
  exit 2
fi

# The temporary directory of macOS has 56 characters, which leaves little room for the path of a socket.
if [ "$1" = macos ]; then
  TMPDIR=$(printf '/tmp/imitated-macos-%036d' "$(id -u)")
  export TMPDIR
  [ -O "$TMPDIR" ] || mkdir -m 700 "$TMPDIR"
fi
shift

# Python imports `sitecustomize` from there when it starts.
export PYTHONPATH="$imitation${PYTHONPATH:+:$PYTHONPATH}"

# An empty directory covers /proc, in a mount namespace that only the command has. macOS does have /dev/fd, which on
# Linux links to /proc, so a directory of links replaces /dev.
hide_proc='
  dev=$(mktemp -d)
  mount -t tmpfs -o mode=755 none "$dev"
  mkdir "$dev/.dev" "$dev/.proc"
  mount --rbind /dev "$dev/.dev"
  mount --rbind /proc "$dev/.proc"
  (cd "$dev"; ln -s .dev/* .; ln -sfT .proc/self/fd fd; ln -sfT fd/0 stdin; ln -sfT fd/1 stdout; ln -sfT fd/2 stderr)
  mount --no-mtab --move "$dev" /dev
  rmdir "$dev"
  mount -t tmpfs none /proc
  exec "$@"
'
set -- --mount sh -ec "$hide_proc" sh "$@"
[ "$(id -u)" = 0 ] || set -- --map-root-user "$@"
exec unshare "$@"
