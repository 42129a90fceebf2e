"""A request or a stream that keeps a simulated replica busy."""

from unittest import mock

from loadbalancer.platform.service.core import Service
from tests.support.fleet.fakes import FakeBackend, now


class BlockingRequest:
    """A request that blocks the replica in rotation with a hostname."""

    def __init__(self, service: Service, backend: FakeBackend, hostname: str = "Server-1") -> None:
        self.upstream = next(
            upstream for upstream in service.pool.snapshot.upstreams if upstream.hostname == hostname
        )
        self.engine, self.container = backend.engine, backend.container(hostname).id
        self.upstream.work.held[mock.Mock()] = now()
        backend.hang(hostname)

    def finish(self) -> None:
        self.upstream.work.held.clear()
        self.engine.hung.discard(self.container)


class BlockingStream(BlockingRequest):
    """A `BlockingRequest` whose response has begun, and is an event stream."""

    def __init__(self, service: Service, backend: FakeBackend, hostname: str = "Server-1") -> None:
        super().__init__(service, backend, hostname)
        self.upstream.work.held.clear()
        self.upstream.add_in_flight(1)

    def finish(self) -> None:
        self.upstream.add_in_flight(-1)
        super().finish()
