"""A bot's unknown methods, to which the replicas respond with 501, are no fault of a new version."""

from itertools import cycle

from loadbalancer.api.log_codes import LogCode
from tests.support.harness import PYTHON, LoadBalancer, request
from tests.support.load import background_load
from tests.support.sites import ProjectSite, SiteVersion


def test_bot_causes_no_ejection_and_no_rollback(tmp_path):
    methods = cycle(["DEBUG", "TRACK", "BAN", "PROPFIND"])

    with LoadBalancer("--backend", "process", "--empty", replicas=None) as lb:
        site = ProjectSite(lb, tmp_path, PYTHON)
        site.up(SiteVersion("faulty_pages", {"FAULT": "old"}, {"replicas": 2}))

        def send():
            # The bot arrives with the new version, so that no earlier failures can excuse that version.
            page = site.get("/")
            if not page.body.startswith(b"new"):
                return page.status
            return request(lb.port, next(methods), "/", None, {"Host": "shop.test"}).status

        with background_load(send) as statuses:
            site.up(SiteVersion("faulty_pages", {"FAULT": "new"}, {"replicas": 2}))

        assert set(statuses) == {200, 501}
        assert site.get("/").body.startswith(b"new")
        lb.assert_not_logged(LogCode.REPLICA_EJECTED, LogCode.DEPLOYMENT_ROLLING_BACK)
