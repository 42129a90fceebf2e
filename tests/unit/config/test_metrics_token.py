"""The metrics token is treated as a secret."""

import pytest

from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.settings import strip_option_variables

TOKEN = "5f0c1e7a9b3d4c28"


def test_no_replica_proxy_process_or_standby_gets_the_token():
    environ = {"LB_METRICS_TOKEN": TOKEN}
    settings = load_configuration({}, None, environ).settings

    assert settings.metrics_token.get_secret_value() == TOKEN
    assert TOKEN not in repr(settings)
    assert "metrics_token" not in settings.dump_for_proxy_process() | settings.dump_service_options()
    assert not strip_option_variables(environ)


@pytest.mark.parametrize(
    ("token", "count"), [(TOKEN, 0), ("REPLACE-WITH-ANOTHER-RANDOM-TOKEN", 1), ("/run/secrets/metrics", 1)]
)
def test_a_placeholder_gets_a_warning(token, count):
    notices = load_configuration({"metrics_token": token}, None, {}).notices

    assert len(notices) == count
    assert token not in "".join(notices)
