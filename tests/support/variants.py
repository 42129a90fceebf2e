"""Options of `serve` that select a lane, proxy processes or the replicas' protocol."""

from tests.support.harness import replica_command

H2C = (
    "--upstream-protocol",
    "h2c",
    "--heartbeat-grpc",
    "test.Calls",
    "--command",
    replica_command("grpc_calls"),
)

VARIANTS = {"fast": (), "asgi": ("--lane", "asgi"), "workers": ("--workers", "2")}

STREAMING = ("--buffering", "off")
"""For tests of streamed bodies whose replica also closes connections on request. After a few such closes in a
row, `auto` would buffer its bodies, so the results would depend on the order of the tests.
"""
