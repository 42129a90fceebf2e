"""Input that earlier releases silently misread: it loads, with a warning that makes `apply` reject it."""

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.services import Configuration
from loadbalancer.config.values.env_file import MAX_ENV_FILE_BYTES
from loadbalancer.config.values.types import parse_weights
from tests.support.assertions import assert_mentions

SHOP = '[service.shop]\ncommand = "serve"\nhost = "shop.test"\n'
JOB = 'schedule = "@daily"\ncommand = "work"\n'


def load(text: str, options: dict[str, Any] | None = None, **environ: str) -> Configuration:
    return load_configuration(options or {}, None, environ, table=tomllib.loads(text))


@pytest.mark.parametrize("table", ["", '[service.shop.process.mail]\ncommand = "work"\n'])
@pytest.mark.parametrize(
    "lines",
    [
        'A="{"k":"s3cret"}"',
        "A='it's3cret'",
        'A="a" B=s3cret',
        'A="s3cret\nB=1\nC="x"',
        'A="s3cret\nB="#fff"',
        'A="C:\\s3cret\\"\nB="x"',
        '"s3cret": 1,',
        "s3cret/+",
    ],
)
def test_warns_about_a_misread_env_file(tmp_path: Path, table: str, lines: str) -> None:
    (file := tmp_path / "env").write_text(f"FIRST=1\n{lines}\nLAST=2\n")
    (warning,) = load(f"{SHOP}{table}env-file = {json.dumps(str(file))}").warnings
    assert warning.code is ErrorCode.INVALID_ENVIRONMENT
    assert_mentions(warning.message, str(file), "line 2")
    assert "s3cret" not in warning.message


@pytest.mark.parametrize("table", [f"[cron.x]\n{JOB}", '[process.x]\ncommand = "work"\n'])
def test_warns_about_a_top_level_table_beside_a_service(table: str) -> None:
    (warning,) = load(SHOP + table).warnings
    assert warning.code is ErrorCode.MISPLACED_OPTION
    for intended in (table, f"web = false\n{SHOP}{table}", f'command = "serve"\n{SHOP}{table}'):
        assert load(intended).warnings == ()


@pytest.mark.parametrize("name", ["shpo", "shops", "sop", "shoo"])
@pytest.mark.parametrize("table", [f"cron.x]\n{JOB}", 'process.x]\ncommand = "work"\n'])
def test_warns_about_a_mistyped_service(name: str, table: str) -> None:
    (warning,) = load(f"{SHOP}[service.{name}.{table}").warnings
    assert warning.code is ErrorCode.UNKNOWN_SERVICE
    assert_mentions(warning.message, name, "shop")
    assert load(f"{SHOP}[service.{name}]\nweb = false\n[service.{name}.{table}").warnings == ()
    assert load(f"{SHOP}[service.shop-jobs.{table}").warnings == ()


@pytest.mark.parametrize(
    ("line", "count"),
    [("", 0), ('policy = "weighted-round-robin"', 0), ('policy = "random"', 1), ('ring = "classic"', 1)],
)
def test_weights_without_effect_are_only_a_warning(line, count):
    warnings = load(f'{SHOP}weights = "shop-1=3"\n{line}').warnings
    assert len(warnings) == count
    assert all("weights" in warning.message and not warning.is_rejected for warning in warnings)


@pytest.mark.parametrize(("table", "prefix"), [("", "Server"), ("[service.shop]", "shop")])
def test_weight_of_a_missing_external_server_is_a_warning(table, prefix):
    text = f'{table}\nupstream = ["http://127.0.0.1:81", "http://127.0.0.1:82"]\n'
    assert load(f'{text}weights = "{prefix}-2=5"').warnings == ()

    (warning,) = load(f'{text}weights = "{prefix}-3=5"').warnings
    assert f"{prefix}-3" in warning.message
    assert not warning.is_rejected


@pytest.mark.parametrize(
    ("name", "count"),
    [("Shop-2", 1), ("shop2", 1), ("sohp-2", 1), ("server-2", 1), ("shop-9", 0), ("large-2", 0)],
)
def test_misspelled_name_in_weights_is_a_warning(name, count):
    warnings = load(f'{SHOP}weights = "{name}=3"').warnings
    assert len(warnings) == count
    assert all("shop-2" in warning.message and not warning.is_rejected for warning in warnings)


@pytest.mark.parametrize("text", ["shop-1 =0,shop-2= 3", " shop-1 = 0 , shop-2\u00a0=\t3, "])
def test_spaces_in_weights_are_ignored(text):
    configuration = load(f'{SHOP}weights = "{text}"')
    assert parse_weights(configuration.services[-1].settings.weights) == {"shop-1": 0, "shop-2": 3}
    assert configuration.warnings == ()


def test_repeated_name_in_weights_is_a_warning():
    (warning,) = load(f'{SHOP}weights = "shop-1=3,shop-2=2,shop-1=0"').warnings
    assert "shop-1" in warning.message
    assert not warning.is_rejected


def test_env_file_has_a_size_limit(tmp_path):
    file = tmp_path / "big.env"
    file.write_text("#" * MAX_ENV_FILE_BYTES)
    assert load(f"env-file = '{file}'").warnings == ()

    file.write_text(f'A="{"secret" * MAX_ENV_FILE_BYTES}"')
    with pytest.raises(SettingsError, match=f"big.env.*{MAX_ENV_FILE_BYTES:,} bytes") as raised:
        load(f"env-file = '{file}'")
    assert "secretsecret" not in str(raised.value)
