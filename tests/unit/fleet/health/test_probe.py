"""Heartbeats, by real sockets."""

import asyncio

from loadbalancer.fleet.health.probe.prober import HeartbeatConfig, HeartbeatProber
from tests.support.harness import WAIT_TIMEOUT


class TimeoutExposingProber(HeartbeatProber):
    """Keeps the time limit of its heartbeat, so that a test can say when it is over."""

    def make_timeout(self) -> asyncio.Timeout:
        self.limited = super().make_timeout()
        return self.limited


async def test_cancellation_wins_over_simultaneous_timeout() -> None:
    asked = asyncio.Event()

    async def never_answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.set()
        await reader.read()
        writer.close()

    server = await asyncio.start_server(never_answer, "127.0.0.1", 0)
    prober = TimeoutExposingProber(HeartbeatConfig("/heartbeat", WAIT_TIMEOUT))
    async with server:
        port = server.sockets[0].getsockname()[1]
        heartbeat = asyncio.create_task(prober.probe("127.0.0.1", port))
        await asked.wait()
        loop = asyncio.get_running_loop()
        prober.limited.reschedule(loop.time())
        loop.call_soon(heartbeat.cancel)
        await asyncio.wait({heartbeat})
    assert heartbeat.cancelled()
