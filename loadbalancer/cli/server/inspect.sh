#!/bin/sh
# Prints facts about this server for `parse_facts`, one NAME or NAME=VALUE to a line. It changes nothing.

[ -r /etc/os-release ] && . /etc/os-release
echo "system=$ID"
echo "system_version=$VERSION_ID"
[ -d /run/systemd/system ] || exit 0
echo systemd
command -v dockerd >/dev/null && echo docker
[ -e /snap/bin/docker ] && echo snap_docker
is_member() { [ "${SUDO_USER:-root}" = root ] || id -nG "$SUDO_USER" | tr ' ' '\n' | grep -qx "$1"; }
is_member loadbalancer && echo access
is_member docker && echo docker_access
[ -e /proc/net/if_inet6 ] && echo ipv6
# The state 0A is LISTEN, and the ports are hexadecimal.
cat /proc/net/tcp /proc/net/tcp6 2>/dev/null | awk '$4 == "0A" { sub(/.*:/, "", $2); print "port=" $2 }'

# Any part of an installation may be missing, so each of these parts shows that `setup` has been here.
unit=$(systemctl show --property FragmentPath --value loadbalancer.service)
is_own_unit() { grep -qs "^ExecStart=$PREFIX/current/" "$unit"; }
is_own_installation() { [ -d "$PREFIX/releases" ] || [ -L "$PREFIX/last-good" ] || is_own_unit; }

# A unit that starts no load balancer at all is damaged, and `setup` may replace it.
if [ -n "$unit" ] && ! is_own_unit; then
  is_own_installation && ! grep -qs '^ExecStart=.*loadbalancer serve' "$unit" || echo "conflict=$unit"
fi
[ -e "$PREFIX" ] && ! is_own_installation && echo "conflict=$PREFIX"
[ -e "$LAUNCHER" ] && [ "$(readlink "$LAUNCHER")" != "$PREFIX/current/bin/loadbalancer" ] && echo "conflict=$LAUNCHER"
home=$(getent passwd loadbalancer | cut -d: -f6)
[ -n "$home" ] && [ "$home" != "$STATE" ] && echo "conflict=the user loadbalancer"
[ -z "$home" ] && [ -e "$STATE" ] && ! is_own_installation && echo "conflict=$STATE"

[ -L "$PREFIX/last-good" ] && echo "release=$(basename "$(readlink "$PREFIX/last-good")")"
systemctl is-active --quiet loadbalancer && echo running
[ -e "$CONFIG.before-setup" ] && echo interrupted
if [ ! -s "$CONFIG" ] && [ -s "$CONFIG_COPY" ]; then
  echo lost_config
  CONFIG=$CONFIG_COPY
fi
[ -r "$CONFIG" ] && awk '{ print "config=" $0 }' "$CONFIG"
exit 0
