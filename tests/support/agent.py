"""Lets a test list and kill the tasks of a load balancer and of its proxy processes.

The text of this module is a `sitecustomize` module for them. In each such process, a thread serves a Unix
socket in the folder `AGENT`. The command `list` returns the names of all tasks of the event loop, one a line.
The command `cancel NAME` cancels all tasks of that name, and returns a line for each.
"""

import asyncio
import os
import socket
import sys
import threading
import traceback
from concurrent.futures import Future


def _task_name(task: "asyncio.Task[object]") -> str:
    """The name of a task; for a task without a name, the name of its coroutine in brackets."""
    name = task.get_name()
    return f"({getattr(task.get_coro(), '__qualname__', '?')})" if name.startswith("Task-") else name


def _run_command(loop: asyncio.AbstractEventLoop, command: str) -> str:
    verb, _, task_name = command.partition(" ")
    tasks = sorted(asyncio.all_tasks(loop), key=_task_name)
    if verb == "list":
        return "\n".join(map(_task_name, tasks))
    return "\n".join("cancelled" for task in tasks if _task_name(task) == task_name and task.cancel())


def _find_loop() -> asyncio.AbstractEventLoop:
    """Return the loop of the main thread, which is inside `Runner.run`."""
    frames = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident])
    frame = next(frame for frame, _ in frames if frame.f_code is asyncio.Runner.run.__code__)
    return frame.f_locals["self"].get_loop()


def _serve(folder: str) -> None:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(os.path.join(folder, str(os.getpid())))
        listener.listen()
        while True:
            connection, _ = listener.accept()
            with connection:
                command = connection.recv(1000).decode()
                response: Future[str] = Future()

                def reply(command: str = command, response: "Future[str]" = response) -> None:
                    response.set_result(_run_command(asyncio.get_running_loop(), command))

                _find_loop().call_soon_threadsafe(reply)
                connection.sendall(response.result().encode())


if {"loadbalancer", "loadbalancer.workers.worker"} & set(sys.orig_argv) and os.environ.get("AGENT"):
    threading.Thread(target=_serve, args=(os.environ["AGENT"],), daemon=True).start()
