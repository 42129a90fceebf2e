#!/bin/sh
# Runs the load balancer as an unprivileged user with access to the engine's socket.
# The group of the socket differs between machines, so this script looks it up at each start.
set -eu

user=65532
case ${DOCKER_HOST:-} in
  unix://*) socket=${DOCKER_HOST#unix://} ;;
  *) socket=/var/run/docker.sock ;;
esac

if [ "$(id -u)" != 0 ]; then # the container has another user already: keep it
  exec setpriv --no-new-privs loadbalancer "$@"
fi

# A restored volume belongs to root, and so does a folder that the engine has made for a mount. If it cannot be given away
# (read-only, no CHOWN), the load balancer says so when it needs the folder.
for folder in "${XDG_STATE_HOME:-/var/lib}/loadbalancer" "${LB_ACME_FOLDER:-}"; do
  if [ -d "$folder" ]; then
    chown --recursive --no-dereference --preserve-root --quiet --from=0 "$user:$user" "$folder" || true
  fi
done

groups="$user"
if [ -S "$socket" ]; then
  groups="$user,$(stat -L -c %g "$socket")"
fi
exec setpriv --reuid "$user" --regid "$user" --groups "$groups" --no-new-privs --inh-caps=-all --bounding-set=-all \
  loadbalancer "$@"
