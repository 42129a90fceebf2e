"""A start with state files that are empty, truncated or missing."""

from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.process.state_storage import FileStorage
from loadbalancer.fleet.model.storage import StateCorruptedError
from loadbalancer.platform.state.service_list import DesiredServiceList
from tests.support.deployments import assert_succeeds
from tests.support.harness import LoadBalancer
from tests.support.shop_project import assert_shop_serves, describe, run_in, write_shop


def count_recovery_warnings(lb: LoadBalancer) -> int:
    problems = lb.call("GET", "/lb/status").json["message"]["problems"]
    return sum("recovered" in str(problem) for problem in problems)


@pytest.mark.parametrize("contents", [None, b"", b'{"retired": [', b"\0\0", b"\xff", b'{"retired": 1}'])
async def test_damaged_file_is_never_a_new_state(tmp_path: Path, contents: bytes | None) -> None:
    file = tmp_path / "state.json"
    storage = FileStorage(file)
    await storage.write_state(DesiredServiceList(retired=("shop",)).serialize())
    file.unlink()
    if contents is not None:
        file.write_bytes(contents)
    state = await DesiredServiceList.load(storage)
    assert state is not None
    assert (state.retired, bool(state.recovery)) == (("shop",), True)

    file.with_suffix(".json.fallback").write_bytes(b"")
    with pytest.raises(StateCorruptedError):
        await DesiredServiceList.load(storage)
    await storage.write_state("")
    assert await DesiredServiceList.load(storage) is None


@pytest.mark.wording
def test_recovery_warns_and_deletes_nothing_until_the_next_deployment(tmp_path: Path) -> None:
    shop = tmp_path / "shop"
    env = {"XDG_STATE_HOME": str(tmp_path)}
    with LoadBalancer("--backend", "process", "--empty", replicas=None, env=env) as lb:
        assert_succeeds(run_in(write_shop(shop, 1, "skew-window = 0"), lb, "up"))
        versions = describe(lb, "versions")["versions"]
        assert lb.stop() == 0
        unknown_folder = Path(versions[0]["folder"]).with_name("20200101-000000-00000000")
        unknown_folder.mkdir()
        service_list, service_state = sorted(tmp_path.glob("loadbalancer/default.*.json"))
        service_list.write_bytes(b"")
        service_state.write_bytes(service_state.read_bytes()[:100])

        for _ in range(2):
            lb.start()
            assert_shop_serves(lb, 1)
            assert describe(lb, "versions")["versions"][0]["folder"] == versions[0]["folder"]
            assert count_recovery_warnings(lb) == 2
            assert lb.stop() == 0
            assert unknown_folder.exists()
        assert len(lb.logged(LogCode.DESIRED_STATE_RECOVERED)) == 2, "the first start repairs both files"

        lb.start()
        assert_succeeds(run_in(write_shop(shop, 2, "skew-window = 0"), lb, "up"))
        assert count_recovery_warnings(lb) == 0
    assert not unknown_folder.exists()
