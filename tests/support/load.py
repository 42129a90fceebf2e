"""Sends requests in the background while a test changes the load balancer."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def background_load(send: Callable[[], int], clients: int = 4) -> Iterator[list[int]]:
    """Send requests from several threads during a `with` block, and collect the response statuses."""
    stop = threading.Event()
    statuses: list[int] = []

    def load() -> None:
        while not stop.is_set():
            try:
                statuses.append(send())
            except OSError as error:
                statuses.append(-(error.errno or 1))
            stop.wait(0.01)  # Leave CPU time for the system under test.

    threads = [threading.Thread(target=load) for _ in range(clients)]
    for thread in threads:
        thread.start()
    try:
        yield statuses
    finally:
        stop.set()
        for thread in threads:
            thread.join()
