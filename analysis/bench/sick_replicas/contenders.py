"""Starts each load balancer of the comparison in front of its own replicas.

With their defaults, the peers use round robin, or hash the path if the scenario does. HAProxy also checks
/heartbeat, which nginx cannot.

The tuned ones get the same remedies, as far as they have them: they retry idempotent requests after an error
status, and keep serving when all replicas look unhealthy. HAProxy and nginx take a replica out at its first
failure. With a higher limit, HAProxy loses many more POSTs.
"""

import os
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from analysis.bench.compared_proxies import HAPROXY_NAME, NGINX_NAME
from analysis.bench.comparison import ComparisonError
from analysis.bench.sick_replicas.scenarios import Scenario
from analysis.harness.load_balancer import LoadBalancer, eventually, free_port, replica_command, request
from loadbalancer.api.log_codes import LogCode
from loadbalancer.routing.policy_table import POLICIES

DEFAULTS_NAME, OPTIONS_NAME = "this, defaults", "this, options"
PLAIN_HAPROXY_NAME, PLAIN_NGINX_NAME = f"{HAPROXY_NAME}, defaults", f"{NGINX_NAME}, defaults"
CONTENDERS = (DEFAULTS_NAME, PLAIN_HAPROXY_NAME, PLAIN_NGINX_NAME, OPTIONS_NAME, HAPROXY_NAME, NGINX_NAME)

PEER_PROGRAMS = {HAPROXY_NAME: "haproxy", NGINX_NAME: "nginx"}
_PROGRAMS = {**PEER_PROGRAMS, PLAIN_HAPROXY_NAME: "haproxy", PLAIN_NGINX_NAME: "nginx"}

POLICY_PREFIX = "this, "
"""With a value of `--policy`, this names a contender that differs from our defaults only in the policy."""

POLICY_CONTENDERS = {POLICY_PREFIX + policy: policy for policy in POLICIES}

OPTIONS = ("--fail-open", "--retry-on", "500,502,503,504")

HAPROXY_CONFIG = """
global
  nbthread 1
  maxconn 400
listen site
  mode http
  bind 127.0.0.1:{port}
  timeout connect 3s
  timeout client 75s
  timeout server {timeout}s
  timeout queue 2s
  balance {policy}
  hash-type consistent sdbm avalanche
  hash-balance-factor 125
  retries 3
  retry-on all-retryable-errors
  option redispatch 1
  http-request disable-l7-retry if METH_POST
  option httpchk GET /heartbeat
  option allbackups
  default-server weight 100 maxconn {limit}
{servers}
"""

HAPROXY_CHECK = "check inter 1s fall 3 rise 10 observe layer7 error-limit 1 on-error mark-down"
"""`rise 10` keeps a replica that fails requests but passes its checks out for 10 s, as nginx does."""

NGINX_CONFIG = """
daemon off; master_process off; pid nginx.pid;
events {{ worker_connections 1000; }}
http {{
  access_log off;
  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
  upstream replicas {{ {policy}; keepalive 32; {servers} }}
  server {{
    listen 127.0.0.1:{port};
    location / {{
      proxy_pass http://replicas; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_connect_timeout 3s; proxy_read_timeout {timeout}s;
      proxy_next_upstream error timeout invalid_header http_500 http_502 http_503 http_504;
      proxy_ignore_client_abort on;
    }}
  }}
}}
"""
"""With `proxy_ignore_client_abort`, an abandoned request still counts as load, as it does in HAProxy."""

PLAIN_HAPROXY_CONFIG = """
global
  nbthread 1
  maxconn 400
listen site
  mode http
  bind 127.0.0.1:{port}
  timeout connect 3s
  timeout client 75s
  timeout server {timeout}s
  balance {policy}
  option httpchk GET /heartbeat
{servers}
"""

PLAIN_NGINX_CONFIG = """
daemon off; master_process off; pid nginx.pid;
events {{ worker_connections 1000; }}
http {{
  access_log off;
  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
  upstream replicas {{ {policy} {servers} }}
  server {{
    listen 127.0.0.1:{port};
    location / {{ proxy_pass http://replicas; proxy_read_timeout {timeout}s; }}
  }}
}}
"""


def list_missing_peers() -> list[str]:
    return [name for name, program in _PROGRAMS.items() if shutil.which(program) is None]


def start_contender(name: str, scenario: Scenario, fault_file: Path, stack: ExitStack) -> int:
    """Start a load balancer and its replicas, and return its port on 127.0.0.1. `stack` stops them."""
    command = f"{replica_command('sick')} {shlex.quote(str(fault_file))} {scenario.workers}"
    if name not in _PROGRAMS:
        ours = stack.enter_context(_build_ours(name, scenario, command))
        stack.callback(_warn_about_policy_failures, ours)
        if scenario.open_streams:
            _open_streams(ours.port, scenario.open_streams, stack)
            if request(ours.port, "POST", "/add", body=b'{"n": 1}').status != 200:
                raise ComparisonError("the load balancer could not add a replica; try a calmer machine")
        return ours.port

    folder = fault_file.parent

    # Linux shares the CPU among sessions first. Each of our replicas has its own, so these get one too.
    argv = ["setsid", *shlex.split(command)]
    replica_ports = [free_port() for _ in range(scenario.replicas)]
    for number, port in enumerate(replica_ports, 1):
        _start_server(argv, port, folder, stack, PORT=str(port), SERVER_ID=f"Server-{number}")

    # A peer cannot start a replica, so it knows the late one's address from the beginning.
    late_ports = [free_port()] if scenario.open_streams else []
    port = free_port()
    config = folder / "peer.conf"
    config.write_text(_format_config(name, scenario, port, replica_ports + late_ports))
    if _PROGRAMS[name] == "haproxy":
        _start_server(["haproxy", "-db", "-f", str(config)], port, folder, stack)
    else:
        _start_server(["nginx", "-p", str(folder), "-e", "stderr", "-c", str(config)], port, folder, stack)

    for late in late_ports:
        _open_streams(port, scenario.open_streams, stack)
        _start_server(argv, late, folder, stack, PORT=str(late), SERVER_ID=f"Server-{scenario.replicas + 1}")
    return port


def _warn_about_policy_failures(ours: LoadBalancer) -> None:
    for record in ours.logged(LogCode.ROUTING_FILE_FAILED):
        print(f"Warning: the policy itself has made requests fail: {record['reason']}", file=sys.stderr)


def _open_streams(port: int, count: int, stack: ExitStack) -> None:
    # A peer may refuse a few before its checks have found that the late replica is down.
    opened = 0
    for _ in range(2 * count):
        client = stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=10))
        client.sendall(b"GET /events HTTP/1.1\r\nHost: localhost\r\n\r\n")
        opened += client.recv(4096).startswith(b"HTTP/1.1 200")
        if opened == count:
            return
    raise ComparisonError(f"only {opened} of {count} event streams could be opened")


def _build_ours(name: str, scenario: Scenario, command: str) -> LoadBalancer:
    options = ["--host", "127.0.0.1", "--backend", "process", "--command", command]
    options += ["--response-timeout", str(scenario.response_timeout)]
    if scenario.hashes_path:
        options += ["--hash-on", "path"]
    if scenario.has_backup:
        options += ["--weights", f"Server-{scenario.replicas}=0"]
    if name == OPTIONS_NAME:
        options += [*OPTIONS, "--max-concurrency", str(scenario.max_concurrency)]
        if scenario.hedge_after:
            options += ["--hedge-after", str(scenario.hedge_after)]
    if name not in CONTENDERS:
        options += ["--policy", name.removeprefix(POLICY_PREFIX)]

    # The harness would otherwise allow heartbeats more time than the default does.
    return LoadBalancer(*options, replicas=scenario.replicas, env={"LB_HEARTBEAT_TIMEOUT": ""})


def _format_config(name: str, scenario: Scenario, port: int, replica_ports: Sequence[int]) -> str:
    if name == HAPROXY_NAME:
        return _format_haproxy_config(scenario, port, replica_ports)
    if name == NGINX_NAME:
        return _format_nginx_config(scenario, port, replica_ports)

    if name == PLAIN_HAPROXY_NAME:
        template, server = PLAIN_HAPROXY_CONFIG, "  server s{0} 127.0.0.1:{0} check {role}"
        policy = "uri" if scenario.hashes_path else "roundrobin"
    else:
        template, server = PLAIN_NGINX_CONFIG, "server 127.0.0.1:{0} {role};"
        policy = "hash $uri;" if scenario.hashes_path else ""

    roles = _assign_roles(scenario, replica_ports)
    servers = "\n".join(server.format(replica, role=role) for replica, role in roles)
    return template.format(port=port, timeout=scenario.response_timeout, policy=policy, servers=servers)


def _assign_roles(scenario: Scenario, replica_ports: Sequence[int]) -> list[tuple[int, str]]:
    """Pair each port with the keyword for its role, which both peers share. A primary has none."""
    backup = replica_ports[-1] if scenario.has_backup else None
    return [(port, "backup" if port == backup else "") for port in replica_ports]


def _format_haproxy_config(scenario: Scenario, port: int, replica_ports: Sequence[int]) -> str:
    roles = _assign_roles(scenario, replica_ports)
    servers = [f"  server s{replica} 127.0.0.1:{replica} {HAPROXY_CHECK} {role}" for replica, role in roles]

    # Each replica is listed again as an unchecked backup, which has the effect of `fail-open`. Beside a real
    # backup, that would send half of the requests to the sick primary.
    if not scenario.has_backup:
        servers += [f"  server b{replica} 127.0.0.1:{replica} backup" for replica in replica_ports]

    return HAPROXY_CONFIG.format(
        port=port,
        timeout=scenario.response_timeout,
        policy="uri" if scenario.hashes_path else "leastconn",
        limit=scenario.max_concurrency,
        servers="\n".join(servers),
    )


def _format_nginx_config(scenario: Scenario, port: int, replica_ports: Sequence[int]) -> str:
    limits = f"max_fails=1 fail_timeout=10s max_conns={scenario.max_concurrency}"
    roles = _assign_roles(scenario, replica_ports)
    servers = [f"server 127.0.0.1:{replica} {limits} {role};" for replica, role in roles]

    # nginx allows no backups with hashing. With a limit, they would take the requests that exceed it.
    if not (scenario.hashes_path or scenario.max_concurrency or scenario.has_backup):
        servers += [f"server 127.0.0.1:{replica} backup max_fails=0;" for replica in replica_ports]

    return NGINX_CONFIG.format(
        port=port,
        timeout=scenario.response_timeout,
        policy="hash $uri consistent" if scenario.hashes_path else "least_conn",
        servers=" ".join(servers),
    )


def _start_server(argv: Sequence[str], port: int, folder: Path, stack: ExitStack, **env: str) -> None:
    log = folder / f"{port}.log"
    with log.open("wb") as output:
        process = subprocess.Popen(argv, stdout=output, stderr=output, env=os.environ | env)
    stack.callback(process.wait)
    stack.callback(process.kill)

    def is_ready() -> bool:
        if process.poll() is not None:
            raise ComparisonError(f"{shlex.join(argv)} did not start:\n{log.read_text()}")
        try:
            return request(port, "GET", "/heartbeat").status == 200
        except OSError:
            return False

    eventually(is_ready, f"{shlex.join(argv)} responds")
