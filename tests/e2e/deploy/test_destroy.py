"""`loadbalancer destroy` with process replicas."""

from pathlib import Path

from loadbalancer.api.error_codes import ErrorCode
from tests.support.adoption_scenario import is_running, list_ids, run_application, start_backup
from tests.support.harness import LoadBalancer, loadbalancer


def list_files(folder: Path) -> set[str]:
    """Return the names in the state folder, and in the folder that all fleets share for their tokens."""
    state = folder / "state" / "loadbalancer"
    return {path.name for path in (*state.iterdir(), *state.glob("admin-tokens/*"))} - {"admin-tokens"}


def test_destroy_removes_kept_processes_and_state(tmp_path: Path) -> None:
    env = {"XDG_STATE_HOME": str(tmp_path / "state")}
    with run_application(tmp_path, "--on-exit", "keep") as lb:
        start_backup(lb)
        ids = [*list_ids(lb).values(), (tmp_path / "starts").read_text().strip()]
        assert loadbalancer("destroy", "default", "--yes", env=env).error_code is ErrorCode.FLEET_IN_USE
        assert lb.stop() == 0

        files = list_files(tmp_path)
        unconfirmed = loadbalancer("destroy", "default", env=env)
        assert (unconfirmed.returncode, list_files(tmp_path)) == (1, files)
        assert "kept processes" in unconfirmed.stdout
        assert all(map(is_running, ids))

        assert loadbalancer("destroy", "default", "--yes", env=env).returncode == 0
        assert not any(map(is_running, ids))
        assert list_files(tmp_path) == set()
        assert loadbalancer("destroy", "default", "--yes", env=env).returncode == 1


def test_destroy_spares_other_fleets_and_ports(tmp_path: Path) -> None:
    env = {"XDG_STATE_HOME": str(tmp_path / "state")}
    for fleet in ("shop-2", "shop.eu", "shop"):
        with LoadBalancer("--fleet", fleet, replicas=0, env=env):
            pass
    others = list_files(tmp_path)
    with LoadBalancer("--fleet", "shop", replicas=0, env=env) as lb:
        pass
    assert loadbalancer("destroy", "shop", "--port", str(lb.port), "--yes", env=env).returncode == 0
    assert list_files(tmp_path) == others
    assert loadbalancer("destroy", "shop", "--yes", env=env).returncode == 0
    assert list_files(tmp_path) == {
        name for name in others if name.lstrip(".").startswith(("shop-2", "shop.eu"))
    }
    assert loadbalancer("destroy", "../shop", "--yes", env=env).returncode == 2
