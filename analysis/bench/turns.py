"""Runs one load generator for each load balancer, and lets them take turns of 50 ms.

The speed of a shared machine changes from second to second. In runs of several seconds, one after the other,
the ratio of two CPU times spreads by about 40%. In short turns, every load balancer sees the same machine,
and the spread is about 5%.

The pause between two turns is part of the traffic: caches cool down, and connections become idle. It is
therefore the same however many load balancers take turns.
"""

import math
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from analysis.bench.compared_proxies import LOAD_CORE, ComparedProxy, on_load_core

TURN_SECONDS = 0.05

PAUSE_SECONDS, MAX_PEERS = 0.2, 4
"""The usual pause between two turns of a load balancer, and the number of load balancers whose turns fit into
one turn and one pause.
"""

SETTLE_SECONDS, MAX_SETTLE_ROUNDS = 0.008, 50
"""After its turn, a load balancer finishes the requests in flight. Its CPU time is checked at this interval,
at most this often, until it has stopped growing and the load balancer is asleep.
"""

GRACE_SECONDS = 60.0
"""How long a load generator may run beyond its duration before it is killed."""

T = TypeVar("T")


class GeneratorTimeoutError(Exception):
    """A load generator did not stop. h2load never does if a TLS handshake outlasts its duration."""


@dataclass
class Turns(Generic[T]):
    """What one load balancer did during its turns.

    Args:
        seconds: The total duration of the turns.
        cpu_seconds: The CPU time that the load balancer used during them.
        generator: The load generator's process, once it is ready for its first turn.
    """

    seconds: float = 0.0
    cpu_seconds: float = 0.0
    generator: "subprocess.Popen[str] | None" = None
    result: T = field(init=False)
    """The return value of the function that sent the traffic."""


_current = threading.local()


def run_generator(seconds: int, *argv: str) -> str:
    """Run a load generator on its CPU core, and return its output. Within `run_in_turns`, the program runs
    only during its turns.

    Args:
        seconds: The duration that `argv` gives the load generator.

    Raises:
        GeneratorTimeoutError: The load generator has been killed, because it did not stop by itself.
    """
    command = ["taskset", "-c", str(LOAD_CORE), *argv]
    turns: Turns[object] | None = getattr(_current, "turns", None)
    if turns is not None:
        command = ["sh", "-c", 'kill -STOP $$; exec "$@"', "sh", *command]

    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            if turns is not None:
                os.waitid(os.P_PID, process.pid, os.WSTOPPED)
                turns.generator = process
            output, errors = process.communicate(timeout=seconds + GRACE_SECONDS)
        except subprocess.TimeoutExpired:
            raise GeneratorTimeoutError(
                f"{argv[0]} was still running {GRACE_SECONDS:.0f} s after its {seconds} s of traffic; "
                "try again with more --seconds, or on a machine that is less busy"
            ) from None
        finally:
            process.kill()

    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, argv, output, errors)
    return output


def run_in_turns(
    peers: Sequence[ComparedProxy],
    send: Callable[[ComparedProxy, int], T],
    seconds: int,
    pause: float = PAUSE_SECONDS,
) -> dict[ComparedProxy, Turns[T]]:
    """Send traffic to at most `MAX_PEERS` load balancers in turns.

    Args:
        send: Sends traffic to one load balancer with `run_generator`, for a number of seconds that includes
            the turns of the others.
        seconds: The approximate total duration of each load balancer's turns.
        pause: The seconds between two turns of the same load balancer.
    """
    duration = math.ceil(seconds * (TURN_SECONDS + pause) / TURN_SECONDS)
    results: dict[ComparedProxy, Turns[T]] = {peer: Turns() for peer in peers}

    def send_in_turns(peer: ComparedProxy) -> None:
        _current.turns = results[peer]
        results[peer].result = send(peer, duration)

    with on_load_core(), ThreadPoolExecutor(len(peers)) as pool:
        futures = [pool.submit(send_in_turns, peer) for peer in peers]
        try:
            # `run_generator` has a timeout, so every future ends.
            while not all(future.done() for future in futures):
                next_cycle_at = time.monotonic() + TURN_SECONDS + pause
                if all(turns.generator for turns in results.values()):
                    for peer, turns in results.items():
                        _take_turn(peer, turns)
                for future in futures:
                    if future.done():
                        future.result()  # The first failure ends the run.
                time.sleep(max(0.0, next_cycle_at - time.monotonic()))
        finally:
            # A stopped generator would never end, and the pool would wait for it.
            for turns, future in zip(results.values(), futures, strict=True):
                while not future.done():
                    if turns.generator is not None:
                        turns.generator.kill()
                    time.sleep(SETTLE_SECONDS)
    for future in futures:
        future.result()
    return results


def _take_turn(peer: ComparedProxy, turns: Turns[T]) -> None:
    generator = turns.generator
    if generator is None or generator.poll() is not None:
        return
    cpu_before, started_at = peer.exact_cpu_seconds(), time.monotonic()
    generator.send_signal(signal.SIGCONT)
    time.sleep(TURN_SECONDS)
    generator.send_signal(signal.SIGSTOP)
    turns.seconds += time.monotonic() - started_at
    cpu = peer.exact_cpu_seconds()
    for _ in range(MAX_SETTLE_ROUNDS):
        time.sleep(SETTLE_SECONDS)
        previous, cpu = cpu, peer.exact_cpu_seconds()
        # The CPU time also stands still while another program or the hypervisor has the core.
        if cpu - previous < SETTLE_SECONDS / 2 and not peer.is_runnable():
            break
    turns.cpu_seconds += cpu - cpu_before
