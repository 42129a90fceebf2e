"""`[process.NAME]` tables: what they describe, and which key an error names."""

import json
import tomllib
from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.config.services import ServiceSettings
from loadbalancer.platform.state.desired import DesiredService
from loadbalancer.platform.state.service_list import ServiceEntry

WORKER = '[service.shop.process.worker]\ncommand = "work"\n'


def load(text: str, backend: str = "process") -> ServiceSettings:
    return load_configuration({"backend": backend}, None, {}, table=tomllib.loads(text)).services[-1]


@pytest.mark.parametrize(
    ("text", "key", "code"),
    [
        (WORKER + 'host = "a.example"', "process.worker.host", ErrorCode.MISPLACED_OPTION),
        (WORKER + 'image = "other"', "process.worker.image", ErrorCode.MISPLACED_OPTION),
        (WORKER + "replica = 2", "process.worker.replica ", ErrorCode.UNKNOWN_OPTION),
        (WORKER + "replicas = -1", "process.worker.replicas", ErrorCode.INVALID_OPTION),
        (WORKER + "replicas = 101", "process.worker.replicas", ErrorCode.CONFLICTING_OPTIONS),
        (WORKER + 'update-order = "later"', "process.worker.update-order", ErrorCode.INVALID_OPTION),
        (WORKER + 'health-command = "\'"', "process.worker.health-command", ErrorCode.INVALID_OPTION),
        (WORKER + "health-interval = 1", "process.worker.health-interval", ErrorCode.MISSING_OPTION),
        (WORKER + 'memory = "64m"', "process.worker.memory", ErrorCode.UNSUPPORTED_BY_BACKEND),
        (WORKER + 'env = ["=s3cret"]', "process.worker.env", ErrorCode.INVALID_OPTION),
        (WORKER + 'env-file = "/nosuch"', "process.worker.env-file", ErrorCode.INVALID_ENVIRONMENT),
        (WORKER + "stop-timeout = 1\nstop_timeout = 2", "process.worker", ErrorCode.DUPLICATE_OPTION),
        (WORKER + "[service.shop-worker]", "[service.shop.process.worker]", ErrorCode.DUPLICATE_SERVICE),
        ("[service.shop.process.worker]", "process.worker.command", ErrorCode.MISSING_OPTION),
        (WORKER.replace("worker", "web"), "process.web", ErrorCode.INVALID_OPTION),
        (WORKER.replace("worker", "Worker"), "process.Worker", ErrorCode.INVALID_OPTION),
        ('[service.shop]\nprocess = "worker"', "process in", ErrorCode.INVALID_OPTION),
        ('[service.shop]\nhost = "a.example"\n' + WORKER, "host in", ErrorCode.CONFLICTING_OPTIONS),
    ],
)
def test_error_names_the_key(text: str, key: str, code: ErrorCode) -> None:
    with pytest.raises(SettingsError) as raised:
        load(text)
    assert raised.value.code is code
    assert key in str(raised.value)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("backend", "options", "has_web"),
    [
        ("process", "", False),
        ("process", 'command = "serve"', True),
        ("docker", "", False),
        ("docker", 'host = "a.example"', True),
        ("docker", "web = true", True),
    ],
)
def test_web_process_needs_a_command_or_a_routed_image(backend: str, options: str, has_web: bool) -> None:
    service = load(f"[service.shop]\n{options}\n{WORKER}", backend)
    assert service.settings.service_spec().has_web is bool(service.routes) is has_web


def test_environment_is_stored_but_stays_out_of_labels_and_proxy_workers(tmp_path: Path) -> None:
    (tmp_path / "env").write_text("A=s3cret\nB=1\n")
    service = load(f'{WORKER}env-file = "{tmp_path}/env"\nenv = {{B = "2"}}')
    entry = ServiceEntry.model_validate_json(ServiceEntry.from_service(service).model_dump_json())
    version = ServiceVersion(spec=entry.build_settings(service.settings).settings.service_spec())
    assert dict(version.for_process("worker").spec.env) == {"A": "s3cret", "B": "2"}
    shown = (
        version.to_label(),
        version.for_process("worker").to_label(),
        service.settings.dump_for_proxy_process(),
    )
    assert "s3cret" not in repr((shown, version))


def test_service_without_process_types_is_stored_as_before() -> None:
    settings = load('[service.shop]\ncommand = "serve"').settings
    spec = settings.service_spec()
    desired = DesiredService(current=1).copy_with([ServiceVersion(spec=spec)]).apply_worker_counts(spec)
    text = desired.model_dump_json(exclude_defaults=True) + json.dumps(settings.dump_service_options())
    assert not [key for key in ("process", "worker", "web", "update_order") if key in text]
