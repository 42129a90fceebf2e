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
