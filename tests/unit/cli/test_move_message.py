"""What `backup --move` promises about the services that it has stopped."""

import pytest

from loadbalancer.cli.commands.backup import _describe_move


@pytest.mark.wording
@pytest.mark.parametrize(
    ("newer_keys", "is_lasting"), [({"projects": {"shop": ["shop"]}}, True), ({}, False)]
)
def test_lasting_stop_is_promised_only_if_the_server_stores_it(newer_keys, is_lasting):
    message = _describe_move({"services": ["shop"], "seconds": 1.0, "warnings": [], **newer_keys})
    assert ("even if it restarts" in message, "workers run" in message) == (is_lasting, not is_lasting)
