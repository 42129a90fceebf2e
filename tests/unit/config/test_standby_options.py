"""The options that a leader sends to a standby, which rejects all of them if it does not know one."""

from loadbalancer.config.settings import Settings


def test_only_options_that_were_changed_are_sent() -> None:
    """A new option therefore reaches a standby of an earlier release only if the user has set it."""
    options = {"replicas": 5, "process": {"worker": {"command": "work"}}}
    assert Settings.model_validate({**options, "port": 81}).dump_service_options() == options
