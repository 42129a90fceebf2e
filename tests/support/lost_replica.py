"""A scenario for each backend: the only replica crashes while its successor is starting."""

from concurrent.futures import ThreadPoolExecutor

from tests.support.assertions import assert_mentions
from tests.support.harness import eventually, request
from tests.support.sites import SiteVersion

START_TIMEOUT = 60
"""The old version waits for the first half of this time, and has the second half to start again."""


def check_repair_during_deployment(site, data, **keys):
    """Check that the old version serves again with the files in `data`, and that the deployment goes on."""

    def make_version(**variables):
        options = {"bake": 0, "skew-window": 0, "start-timeout": START_TIMEOUT, "update-order": "start-first"}
        return SiteVersion("late_starter", {"DATA": data, **variables}, options | keys)

    def post(path):
        return request(site.port, "POST", path, None, {"Host": "shop.test"})

    def read_page():
        response = site.get("/")
        return response.json if response.status == 200 else {}

    site.up(make_version(RELEASE="one"))
    assert post("/row").status == 200

    with ThreadPoolExecutor(1) as executor:
        deployment = executor.submit(site.up, make_version(RELEASE="two", WAIT_FOR="go"))
        eventually(lambda: deployment.done() or "two" in read_page()["files"], "the new version starts", 200)
        crashed = read_page()["run"]

        post("/crash")
        eventually(lambda: read_page().get("run", crashed) != crashed, "the replica serves again", 200)
        page = read_page()
        assert (page["release"], page["files"], deployment.done()) == ("one", ["one", "row", "two"], False)

        assert post("/go").status == 200
        assert_mentions(deployment.result(), "went down in version 1", "waits for version 2")

    page = read_page()
    assert (page["release"], page["files"]) == ("two", ["go", "one", "row", "two"])
