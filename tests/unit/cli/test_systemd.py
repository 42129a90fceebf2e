"""The unit of `loadbalancer unit`."""

from tests.support.cli.systemd import OPTIONS
from tests.support.harness import loadbalancer


def test_unit_escapes_options_and_variables() -> None:
    text = loadbalancer("unit", *OPTIONS, env={"LB_REPLICAS": "2"}).stdout
    assert r'--command "sh -c \"date +%%s\x0aexec app $$PORT\""' in text
    assert {"Environment=LB_REPLICAS=2", "AmbientCapabilities=CAP_NET_BIND_SERVICE", "--access-log"} <= {
        *text.split()
    }


def test_secrets_go_to_environment_file() -> None:
    env = {
        "LB_WEBHOOK": "http://127.0.0.1/sesame",
        "KEY": "sesame",
        "LB_SERVICE_API_ENV": "A=sesame",
        "LB_SERVICE_API_PATH": "/api",
    }
    made = loadbalancer("unit", "--admin-token", "sesame", "--env", "KEY", env=env)
    assert "sesame" not in made.stdout + made.stderr
    assert "EnvironmentFile=/etc/loadbalancer.env" in made.stdout
    assert "KEY=…, LB_ADMIN_TOKEN=…, LB_SERVICE_API_ENV=…, LB_WEBHOOK=…" in made.stderr


def test_keeps_the_variables_of_a_collector_and_a_forward_proxy() -> None:
    env = {
        "OTEL_EXPORTER_OTLP_HEADERS": "authorization=sesame",
        "HTTPS_PROXY": "http://me:sesame@proxy.example:3128",
        "https_proxy": "http://proxy.example:3128",
        "NO_PROXY": "a.example",
    }
    made = loadbalancer("unit", env=env)

    assert "sesame" not in made.stdout + made.stderr
    assert "HTTPS_PROXY=…, OTEL_EXPORTER_OTLP_HEADERS=…" in made.stderr
    assert {f"Environment={name}={env[name]}" for name in ("https_proxy", "NO_PROXY")} <= {
        *made.stdout.split()
    }


def test_warns_about_fresh() -> None:
    assert "--fresh" in loadbalancer("unit", "--fresh").stderr


def test_rejects_invalid_options() -> None:
    refused = loadbalancer("unit", "--policy", "fastest")
    assert (refused.returncode, refused.stdout) == (2, "")
