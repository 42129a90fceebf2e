#!/bin/sh
# Prints facts about this server for `parse_facts`, one NAME or NAME=VALUE to a line. It changes nothing.

[ -r /etc/os-release ] && . /etc/os-release
echo "system=$ID"
echo "system_version=$VERSION_ID"
[ -d /run/systemd/system ] || exit 0
echo systemd
command -v dockerd >/dev/null && echo docker
is_member() { [ "${SUDO_USER:-root}" = root ] || id -nG "$SUDO_USER" | tr ' ' '\n' | grep -qx "$1"; }
is_member loadbalancer && echo access
is_member docker && echo docker_access
[ -e /proc/net/if_inet6 ] && echo ipv6
# The state 0A is LISTEN, and the ports are hexadecimal.
cat /proc/net/tcp /proc/net/tcp6 2>/dev/null | awk '$4 == "0A" { sub(/.*:/, "", $2); print "port=" $2 }'

unit=$(systemctl show --property FragmentPath --value loadbalancer.service)
[ -n "$unit" ] && ! grep -q "^ExecStart=$PREFIX/current/" "$unit" && echo "conflict=$unit"
[ -e "$PREFIX" ] && [ ! -d "$PREFIX/releases" ] && echo "conflict=$PREFIX"
[ -e "$LAUNCHER" ] && [ "$(readlink "$LAUNCHER")" != "$PREFIX/current/bin/loadbalancer" ] && echo "conflict=$LAUNCHER"
home=$(getent passwd loadbalancer | cut -d: -f6)
[ -n "$home" ] && [ "$home" != "$STATE" ] && echo "conflict=the user loadbalancer"
[ -z "$home" ] && [ -e "$STATE" ] && echo "conflict=$STATE"

[ -e "$PREFIX/last-good" ] && echo "release=$(basename "$(readlink "$PREFIX/last-good")")"
systemctl is-active --quiet loadbalancer && echo running
[ -e "$CONFIG.before-setup" ] && echo interrupted
[ -r "$CONFIG" ] && sed 's/^/config=/' "$CONFIG"
exit 0
