"""HTTP API of the `bookings` service. Handlers delegate to `BookingQueries` or `BookingTransactions`."""

import re
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from quart import Quart, Response, request
from werkzeug.exceptions import HTTPException

from server.bookings.node import BookingNode
from server.bookings.queries import VersionedBooking
from server.bookings.request_models import (
    IDEMPOTENCY_KEY_PATTERN,
    OFFER_ID_PATTERN,
    OfferRequest,
    PaymentRequest,
    parse_body,
    parse_bookings,
    parse_page_query,
)
from server.bookings.responses import (
    RETRY_AFTER_HEADER,
    error_response,
    failure_response,
    json_response,
    success_response,
)
from server.bookings.settings import load_settings
from server.bookings.tracing import CURRENT_REQUEST, RequestTrace, continue_trace, write_log_line
from server.greeting import format_greeting
from server.rejection import RequestRejectedError, describe_http_error
from server.request_limit import SizeLimitedRequest
from server.url_encoding import check_encoding
from server.web_page import add_page_routes, redirect_browser_to_page

BOOKING_ID_PATTERN = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
MAX_BODY_BYTES = 256 * 1024
PAGE_PATH = Path(__file__).with_name("page.html")


def create_app(server_id: str) -> Quart:
    """Create the app from environment variables, or raise `ServiceConfigError` if one is invalid."""
    return make_app(BookingNode(load_settings(), server_id))


def make_app(node: BookingNode) -> Quart:
    """Create the Quart app that serves `node`. The node starts and stops together with the app."""
    app = Quart(__name__, static_folder=None)
    app.request_class = SizeLimitedRequest
    app.config["MAX_CONTENT_LENGTH"] = MAX_BODY_BYTES
    app.before_serving(node.start)
    app.after_serving(node.stop)
    _add_request_hooks(app, node)
    _add_status_routes(app, node)
    _add_offer_routes(app, node)
    _add_booking_routes(app, node)
    _add_outbox_routes(app, node)
    return app


async def _read_body() -> bytes:
    data = await request.get_data(as_text=False)
    return data if isinstance(data, bytes) else data.encode()


# Request hooks


def _add_request_hooks(app: Quart, node: BookingNode) -> None:
    @app.before_request
    async def begin() -> None:
        CURRENT_REQUEST.set(RequestTrace(continue_trace(request.headers.get("traceparent"))))
        check_encoding(request.scope)

    @app.after_request
    async def end(response: Response) -> Response:
        response.headers["X-Served-By"] = node.name

        # Heartbeats and the page's reports on the caches would crowd the clients' requests out of the log.
        record = CURRENT_REQUEST.get()
        if record is not None and request.path != "/heartbeat" and request.endpoint != "describe_cache":
            response.headers["traceparent"] = record.trace
            node.count_response(response.status_code)
            if node.settings.request_log:
                fields = {"method": request.method, "path": request.path, "status": response.status_code}
                write_log_line(record.format_log_line(node=node.name, **fields))
        return response

    @app.errorhandler(HTTPException)
    async def http_error(error: HTTPException) -> Response:
        return failure_response(describe_http_error(error), error.code or 500)

    @app.errorhandler(Exception)
    async def error(error: Exception) -> Response:
        return error_response(error, request.method)


# Health and statistics


def _add_status_routes(app: Quart, node: BookingNode) -> None:
    add_page_routes(app, PAGE_PATH)

    @app.get("/")
    async def hello() -> Response:
        return redirect_browser_to_page(success_response(format_greeting(node.name)))

    @app.get("/heartbeat")
    async def heartbeat() -> Response:
        if node.monitor.is_ready:
            return Response("", 200)
        return failure_response(node.monitor.reason or node.monitor.health.value, 503, RETRY_AFTER_HEADER)

    @app.get("/stats")
    async def stats() -> Response:
        return success_response(await node.collect_stats())

    # The load balancer hashes on the path, so the number lets the page reach each node.
    @app.get("/caches/<int:_number>")
    async def describe_cache(_number: int) -> Response:
        return success_response(node.describe_cache(request.args.get("booking", "")))

    @app.get("/metrics")
    async def metrics() -> Response:
        return Response(
            await node.render_metrics(), 200, content_type="text/plain; version=0.0.4; charset=utf-8"
        )


# Offers


def _add_offer_routes(app: Quart, node: BookingNode) -> None:
    @app.put("/offers/<offer_id>")
    async def put_offer(offer_id: str) -> Response:
        if not OFFER_ID_PATTERN.fullmatch(offer_id):
            raise RequestRejectedError(400, "the id of an offer must be 1 to 64 letters, digits or . _ ~ -")
        offer = parse_body(OfferRequest, await _read_body())
        is_new, view = await node.transactions.put_offer(offer_id, offer)
        return success_response(view, 201 if is_new else 200)

    @app.get("/offers/<offer_id>")
    async def get_offer(offer_id: str) -> Response:
        if not OFFER_ID_PATTERN.fullmatch(offer_id):
            raise RequestRejectedError(
                404, "there is no such offer: an id is 1 to 64 letters, digits or . _ ~ -"
            )
        return success_response(await node.store.get_offer(offer_id))

    @app.get("/offers")
    async def get_offers() -> Response:
        after, limit = _read_page_query(OFFER_ID_PATTERN)
        return success_response(await node.store.list_offers(after, limit))


# Bookings


def _add_booking_routes(app: Quart, node: BookingNode) -> None:
    @app.post("/bookings")
    async def post_bookings() -> Response:
        key = request.headers.get("Idempotency-Key", "")
        if not IDEMPOTENCY_KEY_PATTERN.fullmatch(key):
            raise RequestRejectedError(
                400, "the header Idempotency-Key must have 1 to 200 printable characters"
            )
        bookings, is_batch = parse_bookings(await _read_body())
        stored = await node.transactions.book(key, bookings, is_batch=is_batch)
        headers = {"Location": stored.location} if stored.location else {}
        if stored.is_replayed:
            headers["Idempotency-Replayed"] = "true"
        return json_response(stored.body, stored.status, headers)

    # The load balancer hashes on the path, so it would send all customers of the page's race to one node.
    # With a path for each, they compete from different nodes, and only the database keeps them apart.
    @app.post("/race/<int:_customer>/bookings")
    async def post_race_bookings(_customer: int) -> Response:
        return await post_bookings()

    @app.get("/bookings")
    async def get_bookings() -> Response:
        after, limit = _read_page_query(BOOKING_ID_PATTERN)
        customer = request.args.get("customer")
        if customer is not None and (not customer or "\x00" in customer):
            raise RequestRejectedError(400, "customer must be an e-mail address")
        return success_response(await node.store.list_bookings(customer, after, limit))

    @app.get("/bookings/<booking_id>")
    async def get_booking(booking_id: str) -> Response:
        booking, cache_status = await _find_booking(node, _validate_booking_id(booking_id))
        headers = {"ETag": booking.etag, "X-Cache": cache_status, "Cache-Control": "no-cache"}
        if _etag_matches(request.headers.get("If-None-Match", ""), booking.etag):
            return Response("", 304, headers)
        return success_response(booking.view, 200, headers)

    async def change(booking_id: str, work: Callable[[str], Awaitable[dict[str, Any]]]) -> Response:
        started_at = time.time()
        try:
            view = await work(_validate_booking_id(booking_id))
            node.journal.record_write(booking_id, view["version"], started_at)
            return success_response(view)
        finally:
            node.cache.invalidate(booking_id)  # A failed request may still have committed.

    @app.post("/bookings/<booking_id>/confirm")
    async def confirm(booking_id: str) -> Response:
        response = await change(booking_id, node.transactions.confirm)
        node.dispatcher.wake()
        return response

    @app.delete("/bookings/<booking_id>")
    async def cancel(booking_id: str) -> Response:
        return await change(booking_id, node.transactions.cancel)

    @app.patch("/bookings/<booking_id>")
    async def pay(booking_id: str) -> Response:
        payment = parse_body(PaymentRequest, await _read_body())
        return await change(booking_id, lambda valid_id: node.transactions.update_payment(valid_id, payment))


async def _find_booking(node: BookingNode, booking_id: str) -> tuple[VersionedBooking, str]:
    """Return a booking and its cache status: `hit`, or `miss` if it was read from the database.

    A booking from the database is added to the cache. An unknown booking is rejected with 404.
    """
    record = CURRENT_REQUEST.get()
    booking = node.cache.get(booking_id, time.monotonic())
    if record is not None:
        record.cache = "hit" if booking else "miss"
    if booking is not None:
        return booking, "hit"
    pending_read = node.cache.start_read(booking_id, time.monotonic())
    try:
        booking = await node.store.get_booking(booking_id)
    except BaseException:
        node.cache.abort_read(pending_read)
        raise
    if booking is None:
        node.cache.abort_read(pending_read)
        raise RequestRejectedError(404, f"there is no booking '{booking_id}'")
    expires_at = float("inf") if booking.expires_in is None else pending_read.started_at + booking.expires_in
    node.cache.finish_read(pending_read, booking, booking.version, expires_at)
    return booking, "miss"


def _validate_booking_id(booking_id: str) -> str:
    if not BOOKING_ID_PATTERN.fullmatch(booking_id):
        raise RequestRejectedError(404, f"there is no booking '{booking_id}'")
    return booking_id


def _read_page_query(id_pattern: re.Pattern[str]) -> tuple[str, int]:
    after, limit = parse_page_query(request.args.get("after"), request.args.get("limit"))
    if after and not id_pattern.fullmatch(after):
        raise RequestRejectedError(400, "after must be the last id of the previous page")
    return after, limit


def _etag_matches(header: str, etag: str) -> bool:
    """Whether `If-None-Match` matches an ETag, using weak comparison (RFC 9110, section 13.1.2)."""
    tags = {tag.strip().removeprefix("W/") for tag in header.split(",")}
    return "*" in tags or etag in tags


# Outbox


def _add_outbox_routes(app: Quart, node: BookingNode) -> None:
    @app.get("/outbox")
    async def get_outbox() -> Response:
        state = request.args.get("state", "dead")
        if state not in ("pending", "delivered", "dead"):
            raise RequestRejectedError(400, "state must be pending, delivered or dead")
        after, limit = _read_page_query(BOOKING_ID_PATTERN)
        return success_response(await node.store.list_messages(state, after, limit))

    @app.post("/outbox/<letter_id>/retry")
    async def retry(letter_id: str) -> Response:
        if not BOOKING_ID_PATTERN.fullmatch(letter_id):
            raise RequestRejectedError(404, f"there is no message '{letter_id}'")
        await node.outbox.requeue(letter_id)
        node.dispatcher.wake()
        return success_response("the message is queued for redelivery")
