"""A sample record of a completed request."""

from loadbalancer.telemetry.request_record import RequestRecord

RECORD = RequestRecord(
    "GET",
    "/a?b=1",
    "1.1",
    b"shop.example",
    b"curl/8.5.0",
    b"",
    "192.0.2.1",
    "http",
    "made-up",
    b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    b"",
    200,
    True,
    "Server-1",
    100.0,
    0.25,
    3,
    17,
)
