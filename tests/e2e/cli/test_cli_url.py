"""`--url` and `--token` are also accepted before the subcommand."""

import pytest

from tests.support.harness import free_port, loadbalancer


@pytest.mark.parametrize("command", [("rep",), ("add", "1"), ("status", "--once"), ("cron", "list")])
def test_url_option_before_subcommand(command: tuple[str, ...]) -> None:
    """The connection fails, so the error message shows which address was used."""
    url = f"http://127.0.0.1:{free_port()}"
    elsewhere = {"LB_URL": "http://127.0.0.1:1"}
    failed = loadbalancer("--url", url, "--token", "x", *command, env=elsewhere)
    assert (failed.returncode, url in failed.stderr) == (1, True)
    after = loadbalancer("--url", "http://127.0.0.1:1", *command, "--url", url)
    assert url in after.stderr, "the option of the command has precedence"


def test_offline_command_rejects_url() -> None:
    refused = loadbalancer("--url", "http://127.0.0.1:1", "ring")
    assert (refused.returncode, refused.stderr.count("\n")) == (2, 1)
    assert "--url" in refused.stderr
