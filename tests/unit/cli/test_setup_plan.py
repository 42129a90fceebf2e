"""The decisions of `setup`, and SSH addresses. Nothing here runs a script or connects."""

from dataclasses import replace
from typing import Any

import click
import pytest

from loadbalancer.cli.client.ssh import SshDestination
from loadbalancer.cli.errors import CommandError
from loadbalancer.cli.server.plan import NEW_SERVER, ServerFacts, check_options, make_plan
from loadbalancer.cli.server.release import Release
from loadbalancer.cli.server.shell import parse_facts, render_install_script
from loadbalancer.error_codes import ErrorCode

RELEASE = Release("1.2.0-abc", is_compiled=True, archive=b"")
HTTPS = {"acme-email": "me@example.org"}
SERVING = ServerFacts(
    has_access=True,
    used_ports=frozenset({22, 80}),
    release=RELEASE.name,
    is_running=True,
    options=make_plan(NEW_SERVER, RELEASE, {"backend": "process"}).changed_options,
)


def test_new_server_gets_docker_and_the_compiled_build() -> None:
    script = render_install_script(make_plan(NEW_SERVER, RELEASE, HTTPS))
    assert {"DOCKER=1", "COMPILE=1", "port = 443", 'admin-paths = "none"'} <= {*script.splitlines()}


@pytest.mark.parametrize(("fact", "host"), [("ipv6", "::"), ("", "0.0.0.0")])
def test_listens_on_ipv6_if_the_kernel_has_it(fact: str, host: str) -> None:
    facts = parse_facts(f"system=debian\nsystemd\n{fact}")
    assert make_plan(facts, RELEASE, {}).changed_options["host"] == host


def test_omitted_options_keep_their_values() -> None:
    assert make_plan(SERVING, RELEASE, {}).steps == ()
    assert make_plan(SERVING, RELEASE, HTTPS).changed_options == {**HTTPS, "port": 443, "http-port": 80}


@pytest.mark.parametrize(
    "change", [{"is_interrupted": True}, {"release": "1.1.9-abc"}, {"has_access": False}]
)
def test_outdated_server_needs_work(change: dict[str, Any]) -> None:
    assert make_plan(replace(SERVING, **change), RELEASE, {}).steps


@pytest.mark.parametrize(
    ("lines", "culprit"),
    [
        ("system=fedora systemd", "fedora"),
        ("system=ubuntu system_version=22.04 systemd", "22.04"),
        ("system=debian", "without systemd"),
        ("system=debian systemd port=01BB", "443"),
        ("system=debian systemd conflict=/opt/loadbalancer", "/opt/loadbalancer"),
        ("system=debian systemd config=[", "server.toml"),
    ],
)
def test_refuses_an_unsuitable_server(lines: str, culprit: str) -> None:
    with pytest.raises(CommandError, match=culprit):
        make_plan(parse_facts(lines.replace(" ", "\n")), RELEASE, HTTPS)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_refuses_a_port_that_was_taken_while_the_server_was_stopped(is_interrupted: bool) -> None:
    stopped = replace(SERVING, is_running=False, is_interrupted=is_interrupted)

    with pytest.raises(CommandError, match="port 80"):
        make_plan(stopped, RELEASE, {})

    assert make_plan(replace(stopped, used_ports=frozenset({22})), RELEASE, {}).steps


def test_refuses_another_backend() -> None:
    with pytest.raises(CommandError, match="--backend process"):
        make_plan(SERVING, RELEASE, {"backend": "docker"})


@pytest.mark.parametrize("email", ["", "nobody"])
def test_refuses_an_invalid_option(email: str) -> None:
    with pytest.raises(click.UsageError, match="--acme-email"):
        check_options({"acme_email": email})


def test_ssh_address_becomes_arguments() -> None:
    assert SshDestination.parse("ssh://me@[::1]:2222/").arguments == ("-l", "me", "-p", "2222", "--", "::1")
    assert SshDestination.parse("my_alias").arguments == ("--", "my_alias")


@pytest.mark.parametrize(
    "text", ["", "-v", "me@-v", "-v@a", "a b", "a;b", "$a", "a\n", "a:0", "me:sesame@a", "a/b"]
)
def test_refuses_an_invalid_ssh_address(text: str) -> None:
    with pytest.raises(CommandError) as raised:
        SshDestination.parse(f"ssh://{text}")
    assert raised.value.code is ErrorCode.INVALID_URL
    assert "sesame" not in raised.value.message
