"""Calls middleware without a connection."""

import random
import threading

from loadbalancer.config.settings import Settings
from loadbalancer.local_response import LocalResponse
from loadbalancer.proxy.message.limits import ProxyLimits
from loadbalancer.proxy.message.peer import DownstreamPeer
from loadbalancer.proxy.message.request import RequestReader
from loadbalancer.proxy.message.request_ids import RequestIdGenerator
from loadbalancer.proxy.message.trusted_proxies import TrustedProxies
from loadbalancer.proxy.middleware import basic_auth
from loadbalancer.proxy.middleware.auth_client import ForwardAuthClient
from loadbalancer.proxy.middleware.base import MiddlewareContext, RequestMiddleware
from tests.support.harness import WAIT_TIMEOUT

LIMITS, IDS = (
    ProxyLimits.from_settings(Settings.model_construct()),
    RequestIdGenerator(random.Random(1), 1.0, spans=False),
)


def make_context(address: str, **headers: str) -> MiddlewareContext:
    reader = RequestReader(DownstreamPeer(address, "http", bytes, TrustedProxies(())), LIMITS, IDS)
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    request = reader.read(f"GET / HTTP/1.1\r\nHost: a\r\n{lines}\r\n".encode())
    return MiddlewareContext(request, ForwardAuthClient(lambda name: None), (), None)


async def admission_status(rule: RequestMiddleware, address: str, **headers: str) -> int:
    verdict = rule.on_request(make_context(address, **headers))
    refusal = verdict if verdict is None or isinstance(verdict, LocalResponse) else await verdict()
    return 200 if refusal is None else refusal.status


class BlockedPasswordChecks:
    """Replaces bcrypt with checks that block until they are released."""

    def __init__(self) -> None:
        self.calls: list[tuple[bytes, bytes]] = []
        self.unblocked = threading.Event()
        self._matches = basic_auth.verify_password  # type: ignore[attr-defined]

    def __call__(self, password: bytes, hashed: bytes) -> bool:
        assert threading.current_thread() is not threading.main_thread()
        assert self.unblocked.wait(WAIT_TIMEOUT)
        self.calls.append((password, hashed))
        return self._matches(password, hashed)
