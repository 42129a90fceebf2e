"""Delivers the rest of a complete request body whose client has left.

A client may send a whole upload and close without waiting for the response. If the replica is slow, most of
that body is still in the spool. Ending the exchange at that moment would give the application a part of a
request that was sent in full.

Such an upload counts as in flight until the replica has dealt with it, so a drain waits for it.
"""

import asyncio

import structlog

from loadbalancer.api.log_codes import LogCode
from loadbalancer.errors import LoadBalancerError, UpstreamTimeoutError
from loadbalancer.proxy.core.context import ProxyContext
from loadbalancer.proxy.core.session import DownstreamSession, forward_spooled
from loadbalancer.proxy.message.raw_head import Header
from loadbalancer.proxy.message.response import ResponseChunk
from loadbalancer.proxy.transport.spool import Spool
from loadbalancer.proxy.upstream.channel import HandlerRunner, HandlerSteps
from loadbalancer.proxy.upstream.http1 import Http1UpstreamConnection
from loadbalancer.routing.upstream import Upstream

log = structlog.get_logger(__name__)


def finish_abandoned_upload(session: DownstreamSession, upstream: Upstream) -> None:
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
    upload = _AbandonedUpload(spool, channel, session.limits.response_timeout)
    upload.start(upload.run(session.context, upstream, body.trailers))


class _AbandonedUpload(HandlerRunner):
    """Takes the place of the client's session. It discards the response, and gives up if the replica reads
    nothing for `timeout` seconds.
    """

    def __init__(self, spool: Spool, channel: Http1UpstreamConnection, timeout: float) -> None:
        super().__init__()
        self._spool = spool
        self._channel = channel
        self._timeout = timeout

    def run(self, context: ProxyContext, upstream: Upstream, trailers: list[Header]) -> HandlerSteps[None]:
        spool, channel = self._spool, self._channel
        spool.on_change = lambda: self.resume(None)
        spool.on_error = self.fail
        channel.set_driver(self)
        channel.set_read_paused(False)

        upstream.acquire()
        context.abandoned_uploads[self] = asyncio.get_running_loop().create_future()

        is_sent = False
        try:
            yield from self._send_body(trailers)
            is_sent = not spool.size
            spool.close()

            if is_sent:
                yield from self._wait_for_replica()
        except LoadBalancerError as error:
            if not is_sent:
                log.warning("upload aborted", code=LogCode.UPLOAD_ABORTED, reason=str(error))
        finally:
            spool.close()
            channel.finish(is_request_complete=is_sent)  # Without the whole body, this resets the connection.
            context.abandoned_uploads.pop(self).set_result(None)
            upstream.release()

    def _send_body(self, trailers: list[Header]) -> HandlerSteps[None]:
        while self._channel.is_uploading and not forward_spooled(self._spool, self._channel, trailers):
            timer = self._start_timer()
            try:
                yield  # The spool resumes this when more can be sent, and the channel with a response.
            finally:
                timer.cancel()

    def _wait_for_replica(self) -> HandlerSteps[None]:
        """Wait until the replica has responded or closed the connection. Until then, the end of the body may
        lie unread in the kernel's buffers, where a stop signal would make the replica drop it.
        """
        self._channel.half_close()  # This tells the replica that nobody waits for the response.

        timer = self._start_timer()
        try:
            while not self._channel.is_closing:
                chunk: ResponseChunk | None = yield  # The channel resumes this with the response.
                if chunk is not None and (chunk.is_complete or chunk.error is not None):
                    return
        finally:
            timer.cancel()

    def _start_timer(self) -> asyncio.TimerHandle:
        error = UpstreamTimeoutError(
            f"the client has left, and {self._channel.name} read nothing for {self._timeout:g} s"
        )
        return asyncio.get_running_loop().call_later(self._timeout, self.fail, error)

    @property
    def is_retryable(self) -> bool:
        return False

    @property
    def allows_connection_reuse(self) -> bool:
        return False

    def on_upstream_backpressure(self) -> None:
        self._spool.notify_soon()
