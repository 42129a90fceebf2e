"""Certificate renewal with a fake CA: persistence, backoff and concurrency."""

import asyncio
import math
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.config.settings import Settings
from loadbalancer.platform.certificates.manager import CertificateManager
from loadbalancer.platform.certificates.schedule import IssuanceError, IssuanceFailure, RenewalInfo
from loadbalancer.platform.certificates.setup import create_subject_provider
from loadbalancer.platform.certificates.status import CertificateState
from loadbalancer.proxy.tls.certificate import DAY_SECONDS
from loadbalancer.proxy.tls.pem import create_self_signed
from loadbalancer.proxy.tls.sni import SniSelector
from loadbalancer.util.clock_and_random import to_datetime, wall_time
from tests.support.harness import WAIT_TIMEOUT, wait_until
from tests.support.tls.renewal_rig import RenewalRig

HOURS = 3600.0


async def test_restarts_do_not_repeat_orders(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path, "a.example")
    orders.refusal = IssuanceError("no", retry_after=2 * HOURS)
    for _ in range(5):
        await orders.run_once()
    assert orders.ordered == [("a.example", 0)]
    orders.passed = 2 * HOURS
    orders.refusal = None
    for _ in range(5):
        await orders.run_once()
    assert orders.ordered == [("a.example", 0), ("a.example", 1)]


async def test_slow_order_is_not_blocking_or_duplicated(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path, "slow", "a.example")
    (first, tasks), (second, others) = orders.make_renewal(), orders.make_renewal()
    await first.check()

    async def issued() -> bool:
        return len(orders.ordered) == 2 and orders.folder.get_certificate_path("a.example").exists()

    await wait_until(issued)
    await second.check()
    await others.join()
    assert sorted(orders.ordered) == [("a.example", 0), ("slow", 0)]
    orders.held.set()
    await tasks.join()
    assert orders.folder.get_certificate_path("slow").exists()


async def test_interrupted_order_counts_as_failure(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path, "slow")
    renewal, tasks = orders.make_renewal()
    await renewal.check()

    async def begun() -> bool:
        return bool(orders.ordered)

    await wait_until(begun)
    assert orders.folder.load_attempts("slow").failures == 1
    await tasks.cancel()
    orders.held.set()
    assert orders.folder.load_attempts("slow").failures == 0, "an orderly end does not count"


async def test_unusable_certificate_is_not_stored(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path, "a.example")
    await orders.run_once()
    present = orders.folder.get_certificate_path("a.example").read_bytes()
    orders.issued = create_self_signed("b.example", wall_time)
    orders.passed = 9 * 365 * 24 * HOURS
    await orders.run_once()
    assert len(orders.ordered) == 2
    assert orders.folder.get_certificate_path("a.example").read_bytes() == present


async def test_wrong_clock_does_not_cause_order_loop(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path, "a.example")
    orders.passed = 9 * 365 * 24 * HOURS  # of the ten years for which each certificate is valid
    for _ in range(10):
        await orders.run_once()
    assert len(orders.ordered) == 2


def test_unsupported_hosts_are_logged_once(capsys: pytest.CaptureFixture[str]) -> None:
    settings = Settings.model_validate({"acme_host": ("203.0.113.7", "[2001:DB8:0::1]")})
    hosts = ["*.example.org", "192.0.2.1", "a.example", *settings.acme_host]
    subjects = create_subject_provider(settings, lambda: hosts, SniSelector([], None))
    for _ in range(3):
        assert subjects() == ["2001:db8::1,203.0.113.7", "a.example"]
    assert capsys.readouterr().out.count(LogCode.HOST_WITHOUT_CERTIFICATE) == 2


class ObservedRenewalRig(RenewalRig):
    """One long-running load balancer, with its events."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder / "kept", "a.example")
        self.file = self.folder.get_certificate_path("a.example")
        self.certificates = CertificateManager(renewer=self.make_renewal()[0], clock=self.clock)
        self.events: list[CertificateState] = []
        self.listening = ExitStack()
        self.listening.enter_context(self.certificates.subscribe(self.events.append))

    async def advance(self, seconds: float) -> CertificateState:
        self.passed += seconds
        await self.certificates.wait_for_orders()
        self.certificates.report_changes()
        return self.certificates.list_states()[0]


async def test_new_host_is_listed_before_its_first_check(tmp_path: Path) -> None:
    lb = ObservedRenewalRig(tmp_path)
    assert [view.state.value for view in lb.certificates.list_states()] == ["ordering"]
    await lb.advance(0)
    assert [view.state.value for view in lb.certificates.list_states()] == ["valid"]


async def test_renewal_failure_emits_one_event_per_state(tmp_path: Path) -> None:
    lb = ObservedRenewalRig(tmp_path)
    assert (await lb.advance(0)).trouble is None
    lb.refusal = IssuanceError("no way")
    for days in (3000, 1, 640, 1, 10, 1):
        await lb.advance(days * DAY_SECONDS)
    lb.refusal, lb.issued = None, create_self_signed("a.example", lb.clock)
    await lb.advance(DAY_SECONDS)
    assert [event.state.value for event in lb.events] == ["failing", "ending", "expired", "valid"]
    assert all("no way" in (event.trouble or "") for event in lb.events[:-1])
    assert lb.events[-1].trouble is None


async def test_daily_backoff_emits_event_and_persists(tmp_path: Path) -> None:
    lb = ObservedRenewalRig(tmp_path)
    lb.refusal = IssuanceError("no way")
    for _ in range(30):
        await lb.advance(6 * HOURS)
    first, daily = (event.trouble or "" for event in lb.events)
    assert first != daily
    assert "no way" in first
    assert "no way" in daily
    again = ObservedRenewalRig(tmp_path)
    assert (await again.advance(lb.passed)).trouble == lb.events[-1].trouble


async def test_retry_skips_backoff_only_for_due_orders(tmp_path: Path) -> None:
    lb = ObservedRenewalRig(tmp_path)
    lb.refusal = IssuanceError("no way", retry_after=DAY_SECONDS)
    await lb.advance(0)
    lb.refusal = None
    for _ in range(3):
        lb.certificates.retry()
        assert (await lb.advance(0)).state == "valid"
    assert len(lb.ordered) == 2


async def test_restores_removed_folder_and_reorders(tmp_path: Path) -> None:
    lb = ObservedRenewalRig(tmp_path)
    await lb.advance(0)
    first, lb.refusal = lb.file.read_bytes(), IssuanceError("away", is_counted=False)
    shutil.rmtree(lb.folder.path)
    await lb.advance(0)
    assert (len(lb.ordered), lb.file.read_bytes()) == (2, first)
    await ObservedRenewalRig(tmp_path).advance(1)
    assert lb.file.read_bytes() != first, "also a restart knows that a new one is due"


async def test_polls_renewal_info_and_renews_early(tmp_path: Path) -> None:
    lb = ObservedRenewalRig(tmp_path)
    lb.advised = RenewalInfo(None, recheck_after=30 * DAY_SECONDS)
    for _ in range(48):
        await lb.advance(HOURS)
    assert (lb.asked, len(lb.ordered)) == (4, 1)
    first, lb.advised = lb.file.read_bytes(), RenewalInfo(lb.clock())
    for seconds in (12 * HOURS, 600, 600):
        await lb.advance(seconds)
    assert (len(lb.ordered), lb.replaced) == (2, first)


async def test_reports_unwritable_folder_until_fixed(tmp_path: Path) -> None:
    lb = ObservedRenewalRig(tmp_path)
    lb.folder.path.touch()
    assert str(lb.folder.path) in ((await lb.advance(0)).trouble or "")
    lb.folder.path.unlink()
    assert (await lb.advance(5)).state == "valid"


def make_manager(orders: RenewalRig) -> CertificateManager:
    """Return a manager whose only subjects are the hosts that it is asked to obtain."""
    requested: list[str] = []
    renewer, _ = orders.make_renewal()
    renewer.list_own_subjects = lambda: requested
    return CertificateManager(renewer=renewer, clock=orders.clock, requested_hosts=requested)


async def test_obtain_tries_both_challenges_and_gives_the_reason(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path)
    manager = make_manager(orders)
    orders.refusal = IssuanceError("the firewall is closed")

    assert await manager.obtain(["a.example"]) == {"a.example": "the firewall is closed"}
    assert orders.ordered == [("a.example", 0), ("a.example", 1)]
    assert not manager.is_trusted("a.example")

    await manager.wait_for_orders()
    assert manager.list_states() == []


async def test_obtain_does_not_wait_for_the_backoff_of_an_earlier_failure(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path)
    manager = make_manager(orders)
    orders.refusal = IssuanceError("the firewall is closed")
    await manager.obtain(["a.example"])

    orders.refusal = None
    for _ in range(2):
        assert await manager.obtain(["a.example"]) == {}
    assert len(orders.ordered) == 3


@pytest.mark.parametrize(("years", "state"), [(0, "valid"), (11, "ordering")])
async def test_returning_host_is_listed_before_the_next_check(tmp_path, years, state):
    orders = RenewalRig(tmp_path)
    manager = make_manager(orders)
    await manager.obtain(["a.example"])
    await manager.renewer.check()

    orders.passed = years * 365 * 24 * HOURS
    manager.renewer.list_own_subjects = lambda: ["a.example"]

    assert [each.state for each in manager.list_states()] == [state]


async def test_obtain_gives_up_on_an_unreachable_ca(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path)
    orders.refusal = IssuanceError("no route", is_counted=False)

    assert await make_manager(orders).obtain(["a.example"]) == {"a.example": "no route"}


@pytest.mark.parametrize("code", [*IssuanceFailure])
async def test_obtain_advises_on_ports_only_after_a_failed_challenge(tmp_path: Path, code) -> None:
    orders = RenewalRig(tmp_path)
    orders.refusal = IssuanceError("no", code=code)

    failures = await make_manager(orders).obtain(["a.example"])
    assert ("443" in failures["a.example"]) == (code is IssuanceFailure.CHALLENGE_FAILED)


async def test_long_wait_holds_for_a_new_host_until_the_user_ends_it(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path / "ca")
    orders.refusal = IssuanceError("too many", retry_after=HOURS)
    await make_manager(orders).obtain(["a.example"])
    orders.refusal = None

    manager = make_manager(orders)
    end = to_datetime(math.ceil(orders.folder.load_attempts("a.example").last + HOURS))
    assert f"{end:%Y-%m-%d %H:%M:%S}" in (await manager.obtain(["a.example"]))["a.example"]
    assert len(orders.ordered) == 1

    assert await manager.obtain(["b.example"]) == {}
    assert await make_manager(RenewalRig(tmp_path / "other-ca")).obtain(["a.example"]) == {}

    manager.retry()
    assert await manager.obtain(["a.example"]) == {}


async def test_obtain_waits_for_the_rest_of_a_long_wait(tmp_path: Path) -> None:
    orders = RenewalRig(tmp_path)
    orders.refusal = IssuanceError("too many", retry_after=HOURS)
    await make_manager(orders).obtain(["a.example"])
    orders.refusal = None

    orders.passed = HOURS - 200
    manager = make_manager(orders)
    obtaining = asyncio.create_task(manager.obtain(["a.example"]))
    await asyncio.sleep(0)
    await manager.wait_for_orders()
    assert len(orders.ordered) == 1

    orders.passed = HOURS
    assert await obtaining == {}


async def test_retry_ends_the_wait_for_a_busy_ca(tmp_path: Path) -> None:
    renewer, _ = RenewalRig(tmp_path).make_renewal()
    sleeping = asyncio.create_task(asyncio.to_thread(renewer.sleep, 2 * WAIT_TIMEOUT))

    async def is_woken() -> bool:
        renewer.skip_backoff()
        return sleeping.done()

    await wait_until(is_woken)


@pytest.mark.parametrize(("retry_after", "is_ordered"), [(0.0, True), (HOURS, False)])
async def test_order_on_request_skips_only_our_own_backoff(
    tmp_path: Path, retry_after: float, is_ordered: bool
) -> None:
    orders = RenewalRig(tmp_path, "a.example", "b.example")
    orders.refusal = IssuanceError("no", retry_after=retry_after)
    renewer, _ = orders.make_renewal()
    for _ in range(2):  # The second order follows at once, with another challenge.
        await renewer.wait_for_orders()
    orders.refusal = None
    orders.ordered.clear()

    await renewer.order_now(["a.example"])

    assert [host for host, _ in orders.ordered] == (["a.example"] if is_ordered else [])
