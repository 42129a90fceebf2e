"""The commands, as a user types them."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock
from xml.etree import ElementTree

import pytest
import trustme

from loadbalancer.api.error_codes import ErrorCode
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, free_port, loadbalancer
from tests.support.messages import find_numbers


@pytest.fixture(scope="module")
def lb() -> Iterator[LoadBalancer]:
    with LoadBalancer(replicas=2, env={"LB_ADMIN_TOKEN": "sesame"}) as running:
        yield running


@pytest.fixture(autouse=True)
def starts_nothing() -> Iterator[None]:
    """Fail a test in which `serve` accepts its options."""
    with mock.patch("loadbalancer.app.main.run", side_effect=AssertionError("the options are accepted")):
        yield


@pytest.mark.smoke
def test_rep_add_rm_and_get(lb: LoadBalancer) -> None:
    env = {"LB_URL": f"http://127.0.0.1:{lb.port}", "LB_ADMIN_TOKEN": "sesame"}
    assert loadbalancer("rep", env=env).stdout.split() == ["Server-1", "Server-2"]
    added = loadbalancer("add", "2", "mine", env=env)
    assert added.returncode == 0
    assert added.stdout.split()[2] == "mine"
    assert len(added.stdout.split()) == 4
    removed = loadbalancer("rm", "2", *added.stdout.split()[2:], env=env)
    assert removed.stdout.split() == ["Server-1", "Server-2"]
    got = loadbalancer("get", "/home", env=env)
    assert json.loads(got.stdout)["message"].startswith("Hello from Server: Server-")


def test_untrusted_certificate_error_names_ca_variable(tmp_path: Path) -> None:
    authority, file = trustme.CA(), tmp_path / "both.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(file)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    with LoadBalancer("--tls-cert", str(file), "--tls-key", str(file), replicas=0) as lb:
        url = ("--url", f"https://127.0.0.1:{lb.port}")
        rejected = loadbalancer("rep", *url)
        assert rejected.returncode == 1
        assert f"https://127.0.0.1:{lb.port}" in rejected.stderr
        assert "SSL_CERT_FILE" in rejected.stderr
        trusting = {
            **os.environ,
            "SSL_CERT_FILE": str(tmp_path / "ca.pem"),
        }  # Python reads SSL_CERT_FILE at startup, so this needs a new process.
        subprocess.run([sys.executable, "-m", "loadbalancer", "rep", *url], env=trusting, check=True)


def test_status_shows_replicas_and_the_deployment(lb: LoadBalancer) -> None:
    env = {"LB_URL": f"http://127.0.0.1:{lb.port}", "LB_ADMIN_TOKEN": "sesame"}
    shown = loadbalancer("status", env=env).stdout.splitlines()
    assert [line.split("\t")[:3] for line in shown] == [[f"Server-{n}", "up", "1"] for n in (1, 2)]
    printed = json.loads(loadbalancer("status", "--json", env=env).stdout)
    assert printed["deployment"]["state"] == "idle"
    before = {each["hostname"]: each["requests"] for each in printed["fleet"]["replicas"]}
    loadbalancer("get", "/home", env=env)
    after = json.loads(loadbalancer("status", "--json", env=env).stdout)["fleet"]["replicas"]
    assert sum(each["requests"] - before[each["hostname"]] for each in after) == 1
    assert all(each["failures"] == 0 for each in after)


@pytest.mark.parametrize(
    "url",
    [
        "http://user:geheim@127.0.0.1:1",
        "ftp://user:geheim@h",
        "http://user:geheim@[::1",
        "http://geheim@a..b",
    ],
)
def test_errors_hide_url_password(url: str) -> None:
    for rejected in (loadbalancer("rep", "--url", url), loadbalancer("rep", env={"LB_URL": url})):
        assert rejected.returncode == 1
        assert "geheim" not in rejected.stdout + rejected.stderr
        assert len(rejected.stderr.splitlines()) == 1


def test_rejected_command_prints_server_message(lb: LoadBalancer) -> None:
    env = {"LB_URL": f"http://127.0.0.1:{lb.port}", "LB_ADMIN_TOKEN": "sesame"}
    rejected = loadbalancer("rm", "1", "stranger", env=env)
    assert (rejected.returncode, rejected.stdout) == (1, "")
    assert rejected.error_code is ErrorCode.UNKNOWN_REPLICA
    reply = lb.call("DELETE", "/rm", {"n": 1, "hostnames": ["stranger"]}, {"Authorization": "Bearer sesame"})
    assert f"<Error> {rejected.stderr}" == reply.json["message"] + "\n"
    assert "stranger" in rejected.stderr
    unauthorised = loadbalancer("add", "1", "--token", "wrong", env=env)
    assert (unauthorised.returncode, unauthorised.error_code) == (1, ErrorCode.INVALID_TOKEN)
    failed = loadbalancer("get", "/nowhere", env=env)
    assert (failed.returncode, failed.stderr.count("\n")) == (1, 1)
    assert "/nowhere" in failed.stderr
    assert find_numbers(failed.stderr) == [400]
    assert "does not exist in server replicas" in failed.stdout


def test_unreachable_server_exits_1() -> None:
    port = free_port()
    failed = loadbalancer("rep", "--url", f"http://127.0.0.1:{port}")
    assert failed.returncode == 1
    assert failed.stderr.count("\n") == 1
    assert f"127.0.0.1:{port}" in failed.stderr


@pytest.mark.parametrize(
    ("args", "env", "named"),
    [
        (["--replicas", "-1"], {}, "--replicas"),
        (["--replicas", "three"], {}, "--replicas"),
        (["--replicas", "2000"], {}, "--replicas"),
        (["--port", "0"], {}, "--port"),
        (["--port", "70000"], {}, "--port"),
        (["--policy", "fastest"], {}, "--policy"),
        (["--ring", "circle"], {}, "--ring"),
        (["--load-factor", "0.5"], {}, "--load-factor"),
        (["--load-factor", "nan"], {}, "--load-factor"),
        (["--hash-on", "header:"], {}, "--hash-on"),
        (["--heartbeat-interval", "0"], {}, "--heartbeat-interval"),
        (["--connect-timeout", "-1"], {}, "--connect-timeout"),
        (["--max-fail-count", "0"], {}, "--max-fail-count"),
        (["--backend", "podman"], {}, "--backend"),
        (["--log-format", "xml"], {}, "--log-format"),
        (["--command", ""], {}, "--command"),
        (["--no-such-option"], {}, "--no-such-option"),
        (["superfluous"], {}, "superfluous"),
        ([], {"LB_PORT": "http"}, "LB_PORT"),
        (["--config", "/no/such/file"], {}, "/no/such/file"),
    ],
)
def test_invalid_option_exits_2_and_is_named(args: list[str], env: dict[str, str], named: str) -> None:
    failed = loadbalancer("serve", *args, env=env)
    assert (failed.returncode, failed.stdout) == (2, "")
    assert failed.stderr.count("\n") == 1
    assert named in failed.stderr


def test_workers_conflict_with_the_asgi_lane() -> None:
    failed = loadbalancer("serve", "--workers", "2", "--lane", "asgi")
    assert (failed.returncode, failed.error_code) == (2, ErrorCode.CONFLICTING_OPTIONS)
    assert (failed.stdout, failed.stderr.count("\n")) == ("", 1)
    assert "--workers" in failed.stderr


def test_options_override_environment_which_overrides_file(tmp_path: Path) -> None:
    config = tmp_path / "lb.toml"
    config.write_text('replicas = 1\nring = "circle"\npolicy = "oval"\n')
    file_env = {"LB_CONFIG": str(config)}
    env = {**file_env, "LB_POLICY": "square"}
    for arguments, variables, source, value in (
        (["--config", str(config)], {}, str(config), "oval"),
        ([], env, "LB_POLICY", "square"),
        (["--policy", "line"], env, "--policy", "line"),
    ):
        failed = loadbalancer("serve", "--ring", "classic", *arguments, env=variables)
        assert (failed.error_code, failed.stderr.count("\n")) == (ErrorCode.INVALID_OPTION, 1)
        for part in (source, repr(value), "consistent-hash", "prequal"):
            assert part in failed.stderr
    config.write_text("unknown = 1\n")
    assert loadbalancer("serve", env=file_env).error_code is ErrorCode.UNKNOWN_OPTION
    config.write_text("not toml")
    assert loadbalancer("serve", env=file_env).error_code is ErrorCode.INVALID_CONFIG_FILE


def test_help_lists_contract_options() -> None:
    text = " ".join(loadbalancer("serve", "--help").stdout.split())
    documented = """
        host port replicas backend image command replica-port heartbeat-path heartbeat-interval
        heartbeat-timeout max-fail-count policy ring load-factor hash-on connect-timeout response-timeout
        idle-timeout drain-timeout stop-timeout admin-token log-format config
        trusted-proxies proxy-protocol tunnel-idle-timeout
    """
    for option in documented.split():
        assert f"--{option} " in text


def test_ring_json_output() -> None:
    shown = json.loads(loadbalancer("ring", "--json", "--ring", "classic", "--replicas", "4").stdout)
    assert list(shown) == [
        *("ring", "slots", "virtual_servers", "replicas", "requests", "counts", "peak_to_mean", "slot_share"),
    ]
    assert (shown["ring"], shown["slots"], shown["virtual_servers"]) == ("classic", 512, 9)
    assert list(shown["counts"]) == list(shown["slot_share"]) == [f"Server-{n}" for n in (1, 2, 3, 4)]
    assert sum(shown["counts"].values()) == shown["requests"] == 10_000
    assert sum(shown["slot_share"].values()) == pytest.approx(1)
    again = json.loads(loadbalancer("ring", "--json", "--ring", "classic", "--replicas", "4").stdout)
    assert again == shown, "the same seed gives the same result"


def test_ring_rejects_invalid_arguments() -> None:
    for args in (
        ["--ring", "circle"],
        ["--replicas", "0"],
        ["--ring", "classic", "--replicas", "100"],
        ["--chart", "ring.png"],
    ):
        failed = loadbalancer("ring", *args)
        assert failed.returncode == 2
        assert failed.stderr.count("\n") == 1


def test_ring_with_custom_hash_and_chart(tmp_path: Path) -> None:
    hash_file, chart = tmp_path / "my.py", tmp_path / "chart.svg"
    hash_file.write_text(
        "def hash_key(r):\n    return r * r + 2 * r + 17\n"
        "def hash_point(i, j):\n    return i * i + j * j + 2 * j + 25\n"
    )
    shown = loadbalancer("ring", "--json", "--hash", str(hash_file), "--chart", str(chart))
    classic = json.loads(loadbalancer("ring", "--json", "--ring", "classic").stdout)
    assert json.loads(shown.stdout) == {**classic, "ring": "my.py"}
    texts = [each.text for each in ElementTree.parse(chart).iter("{http://www.w3.org/2000/svg}text")]
    assert {f"{count:,}" for count in classic["counts"].values()} <= {*texts}


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("x = 1", "hash_point(i, j)"),
        ("def hash_key(r): return 0.25", "0.25"),
        ("def hash_key(r): return r.x", "AttributeError: 'int' object has no attribute 'x'"),
        ("def hash_point(i: return i", "SyntaxError: "),
        ("SLOTS = 0\ndef hash_key(r): return r", "SLOTS"),
        ("SLOTS = 2**32\ndef hash_key(r): return r", "4,294,967,296"),
        ("def hash_key(r): exit()", "SystemExit"),
        ("exit()", "SystemExit"),
    ],
)
def test_ring_rejects_invalid_hash_file(code: str, reason: str, tmp_path: Path) -> None:
    hash_file = tmp_path / "my.py"
    hash_file.write_text(code)
    failed = loadbalancer("ring", "--hash", str(hash_file))
    assert (failed.returncode, failed.stderr.count("\n")) == (2, 1)
    assert reason in failed.stderr


def test_ring_accepts_numpy_integers_and_redirects_prints(tmp_path: Path) -> None:
    hash_file = tmp_path / "my.py"
    hash_file.write_text("import numpy\ndef hash_key(r):\n    print(r)\n    return numpy.int64(r)\n")
    shown = loadbalancer("ring", "--json", "--requests", "5", "--hash", str(hash_file))
    assert sum(json.loads(shown.stdout)["counts"].values()) == 5
    assert len(shown.stderr.split()) == 5


def test_prints_shell_completions() -> None:
    for shell in ("bash", "zsh", "fish"):
        assert "_LOADBALANCER_COMPLETE" in loadbalancer("completion", shell).stdout


def test_bash_completes_an_option() -> None:
    script = (
        'eval "$("$0" -m loadbalancer completion bash)"; loadbalancer() { "$0" -m loadbalancer; }; '
        "COMP_WORDS=(loadbalancer serve --heart); COMP_CWORD=2; "
        '_loadbalancer_completion loadbalancer; printf "%s\\n" "${COMPREPLY[@]}"'
    )
    found = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    argv = ["bash", "-c", script, sys.executable]
    shown = subprocess.run(argv, capture_output=True, text=True, timeout=WAIT_TIMEOUT, env=found)
    assert "--heartbeat-path" in shown.stdout.split()
