"""Custom hash functions (`--ring FILE`) in routing and in the experiments."""

from pathlib import Path

import pytest

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.api.log_codes import LogCode
from loadbalancer.cli.output import ring_chart
from loadbalancer.config.loader.custom_ring import load_custom_preset, simulate_distribution
from loadbalancer.config.loader.option_origins import SettingsError
from loadbalancer.config.loader.sources import load_configuration
from loadbalancer.config.settings import Settings
from loadbalancer.routing.placement import quadratic
from loadbalancer.routing.ring import Ring
from tests.support.experiments import REQUESTS, run_analysis
from tests.support.harness import LoadBalancer, loadbalancer

CUSTOM_RING_SOURCE = """
SLOTS, VIRTUAL_SERVERS = 8, 1
def hash_key(r): return r * r // r
def hash_point(i, j): return i
"""


@pytest.fixture
def mine(tmp_path: Path) -> Path:
    (tmp_path / "my.py").write_text(CUSTOM_RING_SOURCE, encoding="utf-8-sig")
    return tmp_path / "my.py"


@pytest.mark.parametrize("options", [("--workers", "2"), ("--lane", "asgi")])
def test_routes_by_custom_ring(mine: Path, options: tuple[str, ...]) -> None:
    with LoadBalancer("--ring", str(mine), "--hash-on", "query:r", *options, replicas=2) as lb:
        lb.expect_error(LogCode.ROUTING_FILE_FAILED)  # The hash function divides by zero.
        assert lb.call("GET", "/home?r=0").status == 500
        assert "line 3" in lb.wait_for(LogCode.ROUTING_FILE_FAILED)["reason"]
        for r in range(1, 12):
            assert f"Server-{2 if r % 8 == 2 else 1}" in lb.call("GET", f"/home?r={r}").body.decode()


def test_stored_options_do_not_need_ring_file(mine: Path) -> None:
    stored = load_configuration({"ring": str(mine)}, None, {}).settings.model_dump(mode="json")
    mine.unlink()
    assert Ring.build(Settings.model_validate(stored).ring, (1, 2)).slots == 8


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("raise SystemExit", "hash_key.*hash_point"),
        ("def hash_key(r): return r / 2", r"hash_key\(\d+\).*\d\.\d"),
        ("def hash_point(i, j): return [0, 1, 2, 3][i]", r"hash_point\(4, 1\): IndexError"),
        ("SLOTS = 9\ndef hash_key(r): return r", r"\b3\b"),
    ],
)
def test_rejects_invalid_ring_file(mine: Path, code: str, reason: str) -> None:
    mine.write_text(code)
    with pytest.raises(SettingsError, match=f"--ring.*{reason}") as raised:
        load_configuration({"ring": str(mine)}, None, {})
    assert raised.value.code is ErrorCode.INVALID_RING


def test_ring_file_chooses_quadratic_probing(mine: Path) -> None:
    mine.write_text('PROBING = "quadratic"')
    shares = Ring.build(load_custom_preset(mine), range(1, 20)).slot_share()
    assert shares == Ring.build("classic", range(1, 20), quadratic).slot_share()
    assert shares != Ring.build("classic", range(1, 20)).slot_share()


def test_warns_about_names_that_the_ring_ignores(mine: Path) -> None:
    mine.write_text("M = 64\nK = VIRTUAL_SERVERS = 2\ndef hash_key(r): return r")
    assert len(load_configuration({"ring": str(mine)}, None, {}).warnings) == 1
    assert "SLOTS" in loadbalancer("ring", "--hash", str(mine)).stderr


def test_own_constant_needs_no_attention(mine: Path) -> None:
    mine.write_text("M, K = 512, 57\ndef hash_point(i, j): return (101 * i + K * j) % M")
    with LoadBalancer("--ring", str(mine), replicas=1) as lb:
        lb.wait_for(LogCode.READY)
        assert [record["level"] for record in lb.logged(LogCode.CONFIG_WARNING)] == ["info"]
        assert lb.call("GET", "/lb/status").json["message"]["problems"] == []


def test_applied_options_cannot_carry_code() -> None:
    with pytest.raises(SettingsError, match=r"ring.*my\.py") as raised:
        load_configuration({}, None, {}, table={"ring": {"path": "my.py", "source": CUSTOM_RING_SOURCE}})
    assert raised.value.code is ErrorCode.INVALID_RING


def test_chart_has_ring_colours_and_table() -> None:
    two, three = (simulate_distribution("classic", n, 10_000, 1) for n in (2, 3))
    _, _, bars, table = ring_chart.render_svg(Ring.build("classic", (1, 2, 3)), three, [two]).split(
        "<g transform"
    )
    assert all(colour in bars for colour in ring_chart.REPLICA_COLORS[:3])
    assert f">{max(two.counts.values()):,}<" in table


@pytest.mark.parametrize(
    "name", ["a1", *(pytest.param(name, marks=pytest.mark.long) for name in ("a2", "a4"))]
)
def test_experiments_measure_custom_ring(mine: Path, name: str) -> None:
    result = run_analysis(mine.parent, name, "--ring", str(mine))
    case = result["hashed" if name == "a2" else "cases"][0]
    assert case["counts"] == list(
        simulate_distribution(load_custom_preset(mine), case["replicas"], REQUESTS, 1).counts.values()
    )
