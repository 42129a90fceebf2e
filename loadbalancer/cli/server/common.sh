# The functions that check.sh and install.sh share.

# Prints the versioned name of the system's Python, such as python3.13, or nothing if there is none.
find_system_python() {
  [ ! -e /usr/bin/python3 ] || basename "$(readlink -f /usr/bin/python3)"
}

# Succeeds if the release in the directory $1 has all its files and an interpreter.
# The file `complete` lists the checksums. Releases up to 1.2.0 have left it empty.
is_intact() (
  cd "$1" && [ -e complete ] || exit 1
  [ ! -s complete ] || sha256sum --check --status complete || exit 1
  bin/python -I -B -c 'import loadbalancer'
) >/dev/null 2>&1

# Prints the admin token, or an empty line if the server has none.
read_admin_token() {
  python3 -I -c 'import sys, tomllib; print(tomllib.load(sys.stdin.buffer).get("admin-token", ""))' <"$CONFIG"
}

# Prints the admin API's response to GET $1, and succeeds if the load balancer has responded.
# It uses no release, because those may be damaged. A refused token is a response too.
ask_admin_api() {
  LB_ADMIN_TOKEN=$(read_admin_token) python3 -I -c '
import http.client, os, socket, sys
connection = http.client.HTTPConnection("localhost")
connection.sock = socket.socket(socket.AF_UNIX)
connection.sock.settimeout(30)
connection.sock.connect(sys.argv[1])
token = os.environ["LB_ADMIN_TOKEN"]
connection.request("GET", sys.argv[2], headers={"Authorization": "Bearer " + token} if token else {})
response = connection.getresponse()
sys.stdout.buffer.write(response.read())
sys.exit(response.status not in (200, 401))
' "$SOCKET" "$1"
} 2>/dev/null

# systemd also calls a load balancer active while it starts and is about to fail, so this asks the program.
is_responding() {
  ask_admin_api /lb/services >/dev/null
}

# Succeeds if the options were edited after the last setup, and after the start of the running load balancer.
has_unread_config() {
  started=$(systemctl show --timestamp unix --property ExecMainStartTimestamp --value loadbalancer)
  ! cmp --silent "$CONFIG" "$CONFIG_COPY" && [ "$(stat --format %Y "$CONFIG")" -gt "${started#@}" ]
} 2>/dev/null

# Runs Docker's CLI against this machine's engine, whatever context the user has chosen.
call_docker() {
  timeout 30 docker --host unix:///run/docker.sock "$@"
}

is_docker_responding() {
  systemctl is-active --quiet docker || return 1
  command -v docker >/dev/null || return 0
  call_docker version >/dev/null 2>&1
}
