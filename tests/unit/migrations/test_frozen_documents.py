"""The documents that each release has really stored."""

import pytest

from loadbalancer.platform.plan.desired_state import DesiredServices, index_by_name
from loadbalancer.platform.state.changes import ChangeStage
from loadbalancer.platform.state.desired import DesiredFleet
from tests.support.frozen.documents import list_releases
from tests.support.frozen.process import read_stored_documents

RELEASES = list_releases("process")


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("1.1.0") :])
def test_each_change_is_still_recognized_by_its_fingerprint(release):
    documents = read_stored_documents(release)
    wanted = index_by_name(DesiredServices.from_document(documents["default._plan"]).wanted)

    for name, stage in (("shop", ChangeStage.DONE), ("blog", ChangeStage.FAILED)):
        change = DesiredFleet.from_document(documents[f"default.{name}"]).change
        assert (change.stage, change.fingerprint) == (stage, wanted[name].compute_fingerprint())
