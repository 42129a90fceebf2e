"""This command line against the server of an earlier release."""

from contextlib import chdir
from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from tests.support.assertions import assert_mentions
from tests.support.deployments import assert_succeeds, url_of
from tests.support.folders import write_files
from tests.support.harness import CommandResult, LoadBalancer, loadbalancer
from tests.support.releases import WITH_BACKUPS, WITH_PROJECTS, Installation


def test_a_newer_feature_asks_for_an_upgrade_and_a_typing_error_does_not(tmp_path: Path) -> None:
    installation = Installation(WITH_PROJECTS, tmp_path / "release")
    file = write_files(tmp_path / "shop", {"index.html": ""}) / "lb.toml"

    with LoadBalancer("--backend", "process", replicas=1, env=installation.env) as lb:
        url = ("--url", url_of(lb))
        refused = loadbalancer("exec", "--no-input", *url, "true")
        assert refused.error_code is ErrorCode.UNSUPPORTED_BY_SERVER

        for key, code in (
            ("persist", ErrorCode.UNSUPPORTED_BY_SERVER),
            ("persits", ErrorCode.UNKNOWN_OPTION),
        ):
            file.write_text(f'[service.shop]\nfolder = "."\ncommand = "serve"\n{key} = "var/"')

            for command in (("up", "--config"), ("apply", "--check")):
                refused = loadbalancer(*command, str(file), *url)
                assert refused.error_code is code, refused.stderr
                assert_mentions(refused.stderr, key)


def test_what_the_server_would_misread_is_refused(tmp_path: Path) -> None:
    installation = Installation(WITH_BACKUPS, tmp_path / "release")
    file = write_files(tmp_path / "shop", {"index.html": ""}) / "lb.toml"
    table = '[service.shop]\nstatic = "."\n'

    with LoadBalancer("--backend", "process", "--empty", replicas=None, env=installation.env) as lb:

        def run(*arguments: str) -> CommandResult:
            with chdir(file.parent):
                return loadbalancer(*arguments, "--url", url_of(lb))

        for page in ("one", "two"):
            write_files(file.parent, {"lb.toml": table, "index.html": page})
            assert_succeeds(run("up"))

        file.write_text(f'{table}folder = "."\npersist = "file:COUNTER"')
        assert run("up").error_code is ErrorCode.UNSUPPORTED_BY_SERVER
        assert run("rollback").error_code is ErrorCode.UNSUPPORTED_BY_SERVER
        assert lb.call("GET", "/").body == b"two"

        assert_succeeds(run("rollback", "1"))
        assert lb.call("GET", "/").body == b"one"
