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


def _serve(folder: str) -> None:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(os.path.join(folder, str(os.getpid())))
        listener.listen()
        while True:
            connection, _ = listener.accept()
            with connection:
                command = connection.recv(1000).decode()
                # The set of all tasks has no public name. Its name before Python 3.12 was `_all_tasks`.
                name = "_scheduled_tasks" if sys.version_info >= (3, 12) else "_all_tasks"
                tasks: list[asyncio.Task[object]] = list(getattr(asyncio.tasks, name))
                loop = next(task.get_loop() for task in tasks if task.get_loop().is_running())
                response: Future[str] = Future()

                def reply(command: str = command, response: "Future[str]" = response) -> None:
                    response.set_result(_run_command(asyncio.get_running_loop(), command))

                loop.call_soon_threadsafe(reply)
                connection.sendall(response.result().encode())


if {"loadbalancer", "loadbalancer.workers.worker"} & set(sys.orig_argv) and os.environ.get("AGENT"):
    threading.Thread(target=_serve, args=(os.environ["AGENT"],), daemon=True).start()
