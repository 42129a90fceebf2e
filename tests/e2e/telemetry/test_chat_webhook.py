"""`--webhook` with local mocks that apply the documented rules of Slack and Discord."""

import asyncio
import re
import time
from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from structlog.testing import capture_logs

from loadbalancer.api.log_codes import LogCode
from loadbalancer.telemetry.webhook import WebhookSender
from loadbalancer.util.clock_and_random import wall_time
from loadbalancer.util.tasks import run_supervised
from tests.support.harness import WAIT_TIMEOUT, LoadBalancer, free_port, loadbalancer, replica_command

SLACK = "/services/T0000/B0000/token"
DISCORD = "/api/webhooks/123456789012345678/to-ken"
DOWN = {"event": "down", "replica": "shop-1", "service": "shop", "reason": "killed"}
UP = {**DOWN, "event": "up", "reason": None}


@pytest.fixture(autouse=True)
def patient_sender(monkeypatch):
    """Keep a stall of the machine from causing a retry, which would post a message twice."""
    monkeypatch.setattr("loadbalancer.telemetry.webhook.REQUEST_TIMEOUT_SECONDS", WAIT_TIMEOUT)


class MockChat:
    """Refuses a message that is empty or too long. The first requests get the given responses."""

    def __init__(self, path, *responses):
        self._path, self._port = path, free_port()
        self._responses = list(responses)
        self.url = f"http://127.0.0.1:{self._port}{path}"
        self.bodies, self.lines, self.times = [], [], []
        self.posted = asyncio.Event()

    @asynccontextmanager
    async def running(self):
        app = web.Application()
        app.add_routes([web.post(self._path, self._handle)])
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", self._port).start()
        try:
            yield self
        finally:
            await runner.cleanup()

    async def _handle(self, request):
        self.times.append(time.monotonic())
        if self._responses:
            return self._responses.pop(0)

        body = await request.json()
        field, limit, status = ("text", 4000, 200) if self._path == SLACK else ("content", 2000, 204)
        if not 0 < len(body.get(field, "").encode()) <= limit:
            return web.Response(status=400)

        self.bodies.append(body)
        self.lines += body[field].splitlines()
        self.posted.set()
        return web.Response(status=status)

    async def receive_failures(self, count, reason="killed"):
        webhook = WebhookSender(self.url, "run", wall_time, initial_backoff=0.01)
        async with self.running(), run_supervised(webhook.run, "webhook"):
            for number in range(count):
                webhook.publish({**DOWN, "service": f"shop{number}", "reason": reason})
            await webhook.flush(WAIT_TIMEOUT)


@pytest.mark.parametrize("path", [SLACK, DISCORD])
async def test_output_stays_one_line_of_text(path):
    chat = MockChat(path)
    await chat.receive_failures(
        4, "<!channel> <@U1> @everyone\n``` *bold* \ud800" + "&🙂" * 5000 + "KeyError"
    )

    (body,) = chat.bodies
    assert ["KeyError" in line for line in chat.lines] == [True] * 4
    if path == SLACK:
        assert (body["mrkdwn"], body["parse"]) == (False, "none")
        assert not re.search(r"[<>]|&(?!amp;|lt;|gt;)", body["text"])
    else:
        assert body["allowed_mentions"] == {"parse": []}
        assert all(re.fullmatch("`[^`]+`", line) for line in chat.lines)


@pytest.mark.parametrize(
    ("path", "status", "headers", "seconds", "lines"),
    [
        (SLACK, 200, {"Retry-After": "nan"}, 1, 1),
        (SLACK, 429, {"Retry-After": "2"}, 2, 5),
        (DISCORD, 204, {"X-RateLimit-Remaining": "0", "X-RateLimit-Reset-After": "1.5"}, 1.5, 1),
        (DISCORD, 400, {}, 1, 2),  # The second line counts the dropped events.
    ],
)
async def test_rate_limit_is_obeyed(path, status, headers, seconds, lines):
    chat = MockChat(path, web.Response(status=status, headers=headers))
    await chat.receive_failures(5)
    assert chat.times[1] - chat.times[0] > seconds - 0.01
    assert len(chat.lines) == lines


async def test_deployment_is_one_line():
    def deploy(url):
        lb = LoadBalancer("--command", replica_command("plain"), "--webhook", url, replicas=3)
        lb.change("loadbalancer.app.control_plane", WEBHOOK_FLUSH_SECONDS=600)
        lb.change("loadbalancer.telemetry.webhook", REQUEST_TIMEOUT_SECONDS=WAIT_TIMEOUT)
        with lb:
            result = loadbalancer(
                "deploy", "--env", "A=1", "--bake", "0", "--url", f"http://127.0.0.1:{lb.port}"
            )
            assert result.returncode == 0

    async with MockChat(SLACK).running() as chat:
        await asyncio.to_thread(deploy, chat.url)
    assert [re.findall(r"\d+", line) for line in chat.lines] == [["2"]]


async def test_state_is_posted_when_the_flood_limit_ends(monkeypatch):
    monkeypatch.setattr("loadbalancer.telemetry.flood_limit.LIMIT_SECONDS", 2)
    chat = MockChat(SLACK)
    webhook = WebhookSender(chat.url, "run", wall_time)

    async with chat.running(), run_supervised(webhook.run, "webhook"), asyncio.timeout(WAIT_TIMEOUT):
        for event in [DOWN, UP] * 3 + [{**DOWN, "reason": "the disk is full"}]:
            webhook.publish(event)
        while not any("the disk is full" in line for line in chat.lines):
            await chat.posted.wait()
            chat.posted.clear()


@pytest.mark.parametrize(("path", "requests", "errors"), [(DISCORD, 1, 1), (SLACK, 3, 0)])
async def test_deleted_webhook_of_discord_is_left_alone(path, requests, errors):
    chat = MockChat(path, web.Response(status=404))
    webhook = WebhookSender(chat.url, "run", wall_time)

    with capture_logs() as records:
        async with chat.running(), run_supervised(webhook.run, "webhook"):
            for count in (5, 1):
                for number in range(count):
                    webhook.publish({**DOWN, "service": f"shop{number}"})
                await webhook.flush(WAIT_TIMEOUT)

    assert len(chat.times) == requests
    assert [record["code"] for record in records].count(LogCode.WEBHOOK_DELIVERY_FAILED) == errors
