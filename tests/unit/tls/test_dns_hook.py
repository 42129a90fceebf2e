"""The DNS hook with real programs: failures, timeouts, child processes and records that were left behind."""

import asyncio
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.platform.certificates import dns_hook
from loadbalancer.platform.certificates.dns_hook import MAX_OUTPUT_BYTES, DnsHook
from loadbalancer.platform.certificates.schedule import IssuanceError, IssuanceFailure
from loadbalancer.proxy.tls.storage import CertificateStorage
from tests.support.harness import WAIT_TIMEOUT, wait_until

WILDCARD = "*.shop.example"
PRESENT = "present _acme-challenge.shop.example. -value"
CLEANUP = "cleanup _acme-challenge.shop.example. -value"


class HookRig:
    """Creates hooks from shell commands. All their processes hold a FIFO open, which shows if any is left."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.storage = CertificateStorage(folder / "certificates")
        (folder / "calls").touch()
        os.mkfifo(folder / "alive")
        self.fifo = os.open(folder / "alive", os.O_RDONLY | os.O_NONBLOCK)

    def make_hook(self, present: str = ":", cleanup: str = ":", timeout: float = WAIT_TIMEOUT) -> DnsHook:
        script = (
            f'cd "$0"; exec 3>alive; echo "$@" >>calls; case $1 in present) {present};; *) {cleanup};; esac'
        )
        return DnsHook(["sh", "-c", script, str(self.folder)], timeout, self.storage)

    @property
    def calls(self) -> list[str]:
        return (self.folder / "calls").read_text().splitlines()

    async def has_run(self) -> bool:
        return bool(self.calls)

    async def have_all_exited(self) -> bool:
        try:
            return os.read(self.fifo, 1) == b""
        except BlockingIOError:
            return False


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[HookRig]:
    made = HookRig(tmp_path)
    yield made
    os.close(made.fifo)


async def order(hook: DnsHook) -> None:
    async with hook.open_session(WILDCARD):
        await asyncio.to_thread(hook.present, WILDCARD, "-value")


async def test_kills_children_that_a_successful_program_leaves(rig: HookRig) -> None:
    await order(rig.make_hook(present="sleep 600 & :"))
    assert rig.calls == [PRESENT, CLEANUP]
    await wait_until(rig.have_all_exited)


async def test_kills_hanging_program_with_its_children(rig: HookRig) -> None:
    with pytest.raises(IssuanceError) as raised:
        await order(rig.make_hook(present="trap '' TERM; sleep 600 & sleep 600", timeout=0.2))
    assert raised.value.code == IssuanceFailure.DNS_COMMAND_TIMEOUT
    await wait_until(rig.have_all_exited)


async def test_output_goes_only_to_a_private_file(rig: HookRig, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(IssuanceError) as raised:
        await order(rig.make_hook(present="head -c 200000 /dev/zero; echo sesame >&2; exit 3"))
    assert rig.calls == [PRESENT, CLEANUP]
    assert raised.value.code == IssuanceFailure.DNS_COMMAND_FAILED
    (file,) = rig.storage.path.rglob("*.present")
    assert str(file) in str(raised.value)
    assert "sesame" not in str((raised.value, capfd.readouterr()))
    assert file.read_bytes() == b"sesame\n".rjust(MAX_OUTPUT_BYTES, b"\0")
    assert file.stat().st_mode & 0o777 == 0o600


async def test_missing_program_is_named_without_its_arguments(rig: HookRig) -> None:
    with pytest.raises(IssuanceError) as raised:
        await order(DnsHook(["/missing/hook --token sesame"], WAIT_TIMEOUT, rig.storage))
    assert raised.value.code == IssuanceFailure.DNS_COMMAND_FAILED
    assert "/missing/hook" in str(raised.value)
    assert "sesame" not in str(raised.value)


async def test_failed_cleanup_warns_once(rig: HookRig, capsys: pytest.CaptureFixture[str]) -> None:
    hook = rig.make_hook(cleanup="exit 1")
    await order(hook)
    async with hook.open_session(WILDCARD):
        assert rig.calls == [PRESENT, CLEANUP]
    assert capsys.readouterr().out.count(LogCode.DNS_CLEANUP_FAILED) == 1


@pytest.mark.slow
async def test_next_session_removes_record_that_a_shutdown_left(
    rig: HookRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_hook, "SHUTDOWN_CLEANUP_SECONDS", 0.1)
    task = asyncio.create_task(order(rig.make_hook(present="sleep 600", cleanup="sleep 600")))
    await wait_until(rig.has_run)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await wait_until(rig.have_all_exited)
    before = rig.calls
    for _ in range(2):
        async with rig.make_hook().open_session("shop.example"):
            assert rig.calls == [*before, CLEANUP]


async def test_cancellation_during_the_start_kills_the_children(rig: HookRig) -> None:
    rig.storage.save_dns_record(WILDCARD, "-value")
    hook = rig.make_hook(cleanup="test -e started && exit; sleep 600 & touch started; wait")
    task = asyncio.create_task(order(hook))
    async with asyncio.timeout(WAIT_TIMEOUT):
        while not (rig.folder / "started").exists():
            await asyncio.sleep(0)
            time.sleep(0.05)  # noqa: ASYNC251 - The program runs while the event loop stands still.
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await wait_until(rig.have_all_exited)


async def test_abandoned_order_publishes_nothing(rig: HookRig) -> None:
    with pytest.raises(IssuanceError):
        await asyncio.to_thread(rig.make_hook().present, WILDCARD, "-value")
    assert rig.calls == []
