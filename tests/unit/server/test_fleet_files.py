"""The files that start the sample services lead to their pages, and pass on their settings."""

import re
import tomllib
from pathlib import Path

import pytest

from loadbalancer.config.services import get_home_path
from loadbalancer.config.settings import Settings
from server.bookings.settings import BookingSettings
from server.replicated.settings import ReplicationSettings

SERVER = Path(__file__).parents[3] / "server"


@pytest.mark.parametrize("service", ["bookings", "likes", "ratings"])
def test_home_of_a_sample_is_its_page(service):
    options = tomllib.loads((SERVER / service / "fleet.toml").read_text())
    settings = Settings(**{name: options[name] for name in ("command", "env") if name in options})
    assert get_home_path(settings.service_spec()) == "/page"


@pytest.mark.parametrize("command", ["python -m server", "python -m shop likes"])
def test_home_of_another_program_is_its_root(command):
    assert get_home_path(Settings(command=command).service_spec()) == ""


@pytest.mark.parametrize(
    ("file", "settings", "omitted"),
    [
        ("bookings/fleet.env", BookingSettings, {"database_url"}),
        ("bookings/sqlite.env", BookingSettings, {"database_url"}),
        (
            "likes/fleet.env",
            ReplicationSettings,
            {"fleet_token", "ratings_file", "movies_file", "sample_films"},
        ),
        ("ratings/fleet.env", ReplicationSettings, {"fleet_token", "sample_films"}),
    ],
)
def test_compose_passes_on_every_setting(file, settings, omitted):
    passed = re.findall(r"\$\{(\w+):\+\$\{NEWLINE\}\1=\$\{\1-\}\}", (SERVER / file).read_text())
    assert {name.lower() for name in passed} == set(settings.model_fields) - omitted


@pytest.mark.parametrize(
    ("service", "retry_on"),
    [("likes", "503,idempotency-key"), ("ratings", "503,idempotency-key"), ("bookings", "idempotency-key")],
)
def test_updates_are_retried_with_and_without_compose(service, retry_on):
    options = tomllib.loads((SERVER / service / "fleet.toml").read_text())
    assert Settings(retry_on=options["retry-on"]).retry_on == retry_on
    for file in (SERVER / service).glob("*.env"):
        assert f"LB_RETRY_ON={retry_on}" in file.read_text().splitlines()


def test_compose_starts_ratings_with_the_bundled_films():
    assert "SAMPLE_FILMS=${SAMPLE_FILMS:-on}" in (SERVER / "ratings/fleet.env").read_text()


def test_relative_ratings_file_is_refused_with_its_absolute_form():
    with pytest.raises(ValueError, match=r"\$PWD/ml/ratings\.csv"):
        Settings(volume=["ml/ratings.csv:ml/ratings.csv:ro"])
