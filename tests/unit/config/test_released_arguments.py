"""Arguments that an earlier release offered are still accepted."""

import pytest

from loadbalancer.config.options.replica import ReplicaOptions
from loadbalancer.config.values.env_file import ParsedEnvFile


def test_warn_about_quotes_is_ignored():
    with pytest.deprecated_call():
        assert ReplicaOptions(env=("A=1",)).read_environment({}, [], warn_about_quotes=False) == ("A=1",)

    with pytest.deprecated_call():
        assert ParsedEnvFile(only_unquoted=["A"]).list_warnings(".env", warn_about_quotes=True) == []
