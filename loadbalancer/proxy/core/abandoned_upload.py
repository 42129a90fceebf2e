"""Delivers the rest of a complete request body whose client has left.

A client may send a whole upload and close without waiting for the response. If the replica is busy, most of
that body is still in the spool. Ending the exchange at that moment would give the application a part of a
request that was sent in full.
"""

import asyncio

import structlog

from loadbalancer.errors import LoadBalancerError, UpstreamTimeoutError
from loadbalancer.log_codes import LogCode
from loadbalancer.proxy.core.session import DownstreamSession, forward_spooled
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.transport.spool import Spool
from loadbalancer.proxy.upstream.channel import HandlerRunner, HandlerSteps, UpstreamChannel
from loadbalancer.proxy.upstream.http1 import Http1UpstreamConnection

log = structlog.get_logger(__name__)


def finish_abandoned_upload(session: DownstreamSession) -> None:
    """Take the upstream connection and the spool from a session, if they have yet to deliver a body that has
    been received in full.
    """
    channel, spool, body = session.channel, session.request_spool, session.body
    if spool is None or body is None or body.trailers is None:
        return
    if not isinstance(channel, Http1UpstreamConnection) or not channel.is_uploading:
        return

    session.channel = None
    session.request_spool = None
    upload = _AbandonedUpload(spool, session.limits.response_timeout)
    upload.start(upload.deliver(channel, body.trailers))


class _AbandonedUpload(HandlerRunner):
    """Takes the place of the client's session. It discards the response, and gives up if the replica reads
    nothing for `timeout` seconds.
    """

    def __init__(self, spool: Spool, timeout: float) -> None:
        super().__init__()
        self._spool = spool
        self._timeout = timeout

    def deliver(self, channel: Http1UpstreamConnection, trailers: list[Header]) -> HandlerSteps[None]:
        spool = self._spool
        spool.on_change = lambda: self.resume(None)
        spool.on_error = self.fail
        channel.set_driver(self)
        channel.set_read_paused(False)

        is_sent = False
        try:
            while channel.is_uploading and not forward_spooled(spool, channel, trailers):
                yield from self._wait(channel)
            is_sent = not spool.size
        except LoadBalancerError as error:
            log.warning("upload aborted", code=LogCode.UPLOAD_ABORTED, reason=str(error))
        finally:
            spool.close()
            channel.finish(is_request_complete=is_sent)  # Without the whole body, this resets the connection.

    def _wait(self, channel: UpstreamChannel) -> HandlerSteps[None]:
        error = UpstreamTimeoutError(
            f"the client has left, and {channel.name} read nothing for {self._timeout:g} s"
        )
        timer = asyncio.get_running_loop().call_later(self._timeout, self.fail, error)
        try:
            yield
        finally:
            timer.cancel()

    @property
    def is_retryable(self) -> bool:
        return False

    @property
    def allows_connection_reuse(self) -> bool:
        return False

    def on_upstream_backpressure(self) -> None:
        self._spool.notify_soon()

    def pin_connection(self, connection: UpstreamChannel) -> bool:
        return False
