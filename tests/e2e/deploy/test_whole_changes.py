"""A change happens whole or not at all, and `rollback` undoes it, with process replicas."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harness import PYTHON, LoadBalancer
from tests.support.middleware_rig import ANN_CREDENTIALS
from tests.support.sites import ProjectSite
from tests.support.whole_changes import (
    PAGE,
    PRIVATE,
    PUBLIC,
    assert_public,
    check_whole_changes,
    make_version,
)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[ProjectSite]:
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        yield ProjectSite(lb, tmp_path, PYTHON)


@pytest.mark.parametrize("workers", ["1", "2"])
def test_no_request_meets_the_settings_of_another_version(tmp_path: Path, workers: str) -> None:
    with LoadBalancer("--backend", "process", "--empty", "--workers", workers, replicas=None) as lb:
        check_whole_changes(ProjectSite(lb, tmp_path, PYTHON))


def test_rollback_keeps_a_password_until_told_otherwise(site: ProjectSite) -> None:
    site.up(make_version("public", PUBLIC))
    site.up(make_version("private", PRIVATE))

    assert "rollback 1 --restore-access" in site.run("rollback")
    assert (site.get(PAGE).status, site.get(PAGE, ANN_CREDENTIALS).body) == (401, b"public")

    site.run("rollback", "1", "--restore-access")
    assert_public(site)


def test_rollback_undoes_nothing_after_an_up_that_never_reached_the_server(site: ProjectSite) -> None:
    site.up(make_version("public", PUBLIC))
    site.up(make_version("private", PRIVATE))

    site.up(make_version("public", {**PUBLIC, "env-file": "missing.env"}), status=1)
    assert "rollback --last-successful" in site.run("rollback")
    assert site.get(PAGE, ANN_CREDENTIALS).body == b"private"

    site.up(make_version("private", PRIVATE))
    site.run("rollback", "--restore-access")
    assert_public(site)
