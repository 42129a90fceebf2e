"""This command line against the server of an earlier release."""

from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from tests.support.assertions import assert_mentions
from tests.support.deployments import url_of
from tests.support.folders import write_files
from tests.support.harness import LoadBalancer, loadbalancer
from tests.support.releases import WITH_PROJECTS, Installation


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
