#!/bin/sh
# Prints what works on this server, in the format of inspect.sh. It needs root, and changes nothing.

[ -d /run/systemd/system ] || exit 0

# In a container, /proc/meminfo describes the host, and the limit is that of the control group.
memory=$(awk '$1 == "MemAvailable:" { print int($2 / 1024) }' /proc/meminfo)
limit=$(grep -x '[0-9]*' /sys/fs/cgroup/memory.max 2>/dev/null)
if [ -n "$limit" ]; then
  unused=$(awk -v limit="$limit" '$1 == "anon" { print int((limit - $2) / 1048576) }' /sys/fs/cgroup/memory.stat)
  [ "$unused" -ge "$memory" ] || memory=$unused
fi
echo "memory=$memory"

disk=$PREFIX
[ -d "$disk" ] || disk=$(dirname "$PREFIX")
echo "disk=$(df --block-size 1M --output=avail "$disk" | tail -n 1 | tr -d ' ')"
echo "python=$(find_system_python)"

if is_docker_responding; then
  echo docker_responds
  call_docker volume ls --filter label=loadbalancer.project --filter label=com.docker.compose.volume \
    --format 'volume={{.Name}} {{.Label "com.docker.compose.volume"}}' 2>/dev/null
fi

is_intact "$PREFIX/last-good" || echo damaged_release
{
  sha256sum --check --status "$CHECKSUMS" &&
    [ "$(readlink "$PREFIX/current")" = "$(readlink "$PREFIX/last-good")" ] &&
    [ -L "$LAUNCHER" ] &&
    systemctl is-enabled --quiet loadbalancer &&
    systemctl is-enabled --quiet loadbalancer-rebuild &&
    setpriv --reuid loadbalancer --regid loadbalancer --init-groups test -r "$CONFIG" -a -w "$STATE"
} 2>/dev/null || echo damaged_files

if is_responding; then
  echo responds
  ! has_unread_config || echo unread_config
  echo "status=$(ask_admin_api /lb/status | tr -d '\n')"
fi
exit 0
