"""Runs the `health-command` of a worker in its container."""

import asyncio
from collections.abc import Sequence

from aiodocker.containers import DockerContainer
from aiodocker.execs import Exec

from loadbalancer.backends.docker.client import engine_call
from loadbalancer.fleet.rules import exit_reasons

EXIT_POLL_SECONDS = 0.05
"""How often to ask for the exit status of a command that has closed its output."""

MAX_OUTPUT_BYTES = 4096
"""How much of the end of the command's output is kept."""


async def run_health_command(container: DockerContainer, argv: Sequence[str]) -> str:
    """Run a health command as `docker exec` does. See `InstanceInspector.check_health`.

    The Engine API cannot end such a command, so one that hangs lives until its container is replaced.
    """
    output = b""
    async with engine_call("run a health-command", timeout=None):
        execution = await container.exec(argv)
        async with execution.start() as stream:
            while (message := await stream.read_out()) is not None:
                output = (output + message.data)[-MAX_OUTPUT_BYTES:]
        return exit_reasons.describe_health_result(await wait_for_exit_code(execution), output)


async def wait_for_exit_code(execution: Exec) -> int:
    while (details := await execution.inspect())["Running"]:  # noqa: ASYNC110 (there is no event)
        await asyncio.sleep(EXIT_POLL_SECONDS)
    code: int = details["ExitCode"]
    return code
