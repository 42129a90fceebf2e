"""Keeps a thread of a user's policy file or ring file from blocking the end of the process."""

import os
import threading

EXIT_GRACE_SECONDS = 2.0


def limit_wait_for_threads(status: int) -> None:
    """End the process with `status` unless it exits by itself soon. Call this when all work is done.

    Python waits for every thread that is no daemon before it exits, and such a thread may never end.
    """
    others = set(threading.enumerate()) - {threading.current_thread()}
    if any(not thread.daemon for thread in others):
        timer = threading.Timer(EXIT_GRACE_SECONDS, os._exit, [status])
        timer.daemon = True
        timer.start()
