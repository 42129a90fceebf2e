"""`up` refuses a control that would have no effect, and what its error advises protects the site."""

import os
import re
import shutil
import subprocess

import pytest

from analysis.harness.load_balancer import free_port
from tests.support.deployments import assert_succeeds
from tests.support.folders import write_files
from tests.support.harness import PYTHON, WAIT_TIMEOUT, LoadBalancer
from tests.support.middleware_rig import ANN_CREDENTIALS, ANN_ENTRY
from tests.support.shop_project import get, run_in

SHOP = '[service.shop]\nhost = "shop.test"\nstatic = "site"\n'
PASSWORD = f'basic-auth = "{ANN_ENTRY}"\n'


@pytest.fixture(scope="module")
def lb():
    with LoadBalancer("--backend", "process", "--empty", replicas=None) as running:
        yield running


@pytest.fixture
def project(lb, tmp_path_factory):
    directory = tmp_path_factory.getbasetemp() / "access-mistakes"
    yield directory
    assert_succeeds(run_in(directory, lb, "down", "--yes"))
    shutil.rmtree(directory)


def up(lb, project, keys, pages=()):
    files = {f"site{page}": "page" for page in (*pages, "/api/open")}
    return run_in(write_files(project, {"lb.toml": SHOP + keys, **files}), lb, "up", "--yes")


def read_refusal(lb, project, keys):
    result = up(lb, project, keys)
    assert result.returncode == 1
    assert ANN_ENTRY[-20:] not in result.stdout + result.stderr
    assert get(lb, "/api/open").status == 404
    return " ".join(result.stderr.split())


@pytest.mark.parametrize(
    ("entry", "keys", "meant", "literal"),
    [
        ("/users/:id", "", "/users/7", ""),
        ("/a,/users/:id", "", "/a /users/7", ""),
        ("/wp-", "", "/wp-login", "/wp-"),
        ("/admin.*", "", "/admin /admin.php", "/admin.php"),
        ("/internal/.*", "", "/internal/a", ""),
        ("/metrics$", "", "/metrics", "/metrics$"),
        ("/users/:id", 'path = ["/api", "/v2"]\n', "/api/users/7 /v2/users/7", ""),
    ],
)
def test_the_advised_entry_of_private_blocks_the_page(lb, project, entry, keys, meant, literal):
    error = read_refusal(lb, project, f'{keys}private = "{entry}"')
    values = re.findall(r'write ("[^"]*"|\[[^]]*\])', error)

    for pages, position in ((meant.split(), 0), (literal.split(), 1)):
        if pages:
            assert_succeeds(up(lb, project, f"{keys}private = {values[position]}", pages))
            assert {get(lb, page).status for page in pages} == {404}
            assert get(lb, "/api/open").status == 200


def test_the_advised_route_asks_for_the_password(lb, project):
    error = read_refusal(lb, project, f'route."/users/:id".{PASSWORD}')
    (route,) = re.findall(r'route\."[^"]*"', error)

    assert_succeeds(up(lb, project, f"{route}.{PASSWORD}", ["/users/7"]))
    assert get(lb, "/users/7").status == 401


def test_a_password_that_has_moved_up_protects_the_site(lb, project):
    headers = '[service.shop.response-header]\nX-Frame-Options = "DENY"\n'
    assert "move that line up" in read_refusal(lb, project, headers + PASSWORD)

    assert_succeeds(up(lb, project, PASSWORD + headers))
    assert get(lb, "/api/open").status == 401
    assert lb.call("GET", "/api/open", None, {"Host": "shop.test", **ANN_CREDENTIALS}).status == 200


@pytest.mark.parametrize("variable", ["LB_ALLOW", "LB_BASICAUTH"])
def test_a_first_start_refuses_an_empty_or_misspelled_variable(tmp_path, variable):
    env = {"XDG_STATE_HOME": str(tmp_path), variable: "" if variable == "LB_ALLOW" else ANN_ENTRY}
    port = str(free_port())
    command = [PYTHON, "-m", "loadbalancer", "serve", "--backend", "process", "--empty", "--port", port]
    result = subprocess.run(
        command, env=os.environ | env, capture_output=True, text=True, timeout=WAIT_TIMEOUT
    )

    assert result.returncode == 2
    assert variable in result.stderr
    assert not re.search(f"--fresh|{re.escape(ANN_ENTRY[-20:])}", result.stderr)
