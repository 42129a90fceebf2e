"""`/rep`, `/add` and `/rm` on the host of a project."""

from pathlib import Path

import pytest

from tests.support.deployments import assert_succeeds
from tests.support.harness import LoadBalancer
from tests.support.shop_project import get, run_in, write_shop

TOKEN = "a-token-that-is-long-enough"


@pytest.mark.parametrize(("workers", "given"), [(1, TOKEN), (2, TOKEN), (2, "")])
def test_only_the_admin_token_reaches_the_admin_api(tmp_path: Path, workers: int, given: str) -> None:
    with LoadBalancer("--workers", str(workers), replicas=1, env={"LB_ADMIN_TOKEN": given}) as lb:
        token = given or lb.admin_token
        assert_succeeds(run_in(write_shop(tmp_path, 1), lb, "up", "--token", token))
        page = get(lb, "/").json
        for path in ("/add", "/rm", "/rep"):
            for value in ("", "Bearer of-the-application"):
                assert lb.call("GET", path, None, {"Host": "shop.test", "Authorization": value}).json == page
        headers = {"Host": "shop.test", "Authorization": f"Bearer {token}"}
        assert lb.call("GET", "/rep", None, headers).json["message"]["N"] == 1
        assert lb.call("GET", "/rep").json["message"]["N"] == 1
        assert get(lb, "/lb/rep").json["message"]["N"] == 1
        assert lb.call("POST", "/add", {"n": 1}, headers).json["message"]["N"] == 2
