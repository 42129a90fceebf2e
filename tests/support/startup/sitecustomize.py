"""Prepares each process of a load balancer under test: it gets tolerant timeouts, and reports on its log.

Python runs this module at its start, so it also reaches proxy processes, the new process of a hot restart,
and the releases since 1.0.2. Replicas run it too, but import none of the modules that it changes.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder

TOLERANT_TIMEOUTS = {"heartbeat_timeout": 5.0, "connect_timeout": 10.0}
"""The defaults of the timeouts that a stall of the machine can exceed.

`queue-timeout` keeps its value, because a longer one would hide the outages that tests look for.
"""

_MODELS = ("OperationOptions", "RequestOptions", "ServiceOptions", "Settings")
"""The models that declare or inherit them. A subclass that exists already has its own copy of each field."""

LOG_SOCKET_VARIABLE = "TEST_LOG_SOCKET"


def _change_defaults(module):
    """Change the defaults themselves. A flag would miss the services of a file, and those that `up` sends."""
    for model in filter(None, (getattr(module, name, None) for name in _MODELS)):
        for name in TOLERANT_TIMEOUTS.keys() & model.model_fields:
            model.model_fields[name].default = TOLERANT_TIMEOUTS[name]
        model.model_rebuild(force=True)


def _wait_for_inspections(module):
    """Let a stopped container wait for its inspection, which takes many seconds on a busy machine."""
    module.RESTART_DELAY_SECONDS = None


def _report_written_log(module):
    """Connect each log stream to the test, and echo a byte from it once all earlier records are written."""
    import contextlib
    import socket
    import threading

    initialize = module.LogStream.__init__

    def echo(connection, writer):
        with connection, contextlib.suppress(OSError):
            while byte := connection.recv(1):
                writer.submit(connection.send, byte)

    def initialize_and_connect(stream):
        initialize(stream)
        if not hasattr(stream, "_thread"):  # This is a release before 1.0.2.
            return

        connection = socket.socket(socket.AF_UNIX)
        connection.connect(os.environ[LOG_SOCKET_VARIABLE])
        threading.Thread(target=echo, args=(connection, stream._thread), daemon=True).start()

        # A process can outlive its log, as the relay of a hot restart does. The test must not wait for it.
        close = stream.close

        def close_and_disconnect():
            close()
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

        stream.close = close_and_disconnect

    module.LogStream.__init__ = initialize_and_connect


_CHANGES = {
    "loadbalancer.backends.docker.volumes.startup": _wait_for_inspections,
    "loadbalancer.config.options.operation": _change_defaults,
    "loadbalancer.config.options.requests": _change_defaults,
    "loadbalancer.config.options.service_options": _change_defaults,
    "loadbalancer.config.settings": _change_defaults,
    "loadbalancer.telemetry.log_stream": _report_written_log,
}


class _ChangingFinder:
    """Changes a module right after its import. An earlier import would alter how the program starts."""

    def find_spec(self, name, path, target=None):
        if name not in _CHANGES or (spec := PathFinder.find_spec(name, path)) is None:
            return None

        execute = spec.loader.exec_module

        def execute_and_change(module):
            execute(module)
            _CHANGES[name](module)

        spec.loader.exec_module = execute_and_change
        return spec


def install():
    """Change the modules at once, in a child of the fork server, which has imported them already."""
    for name, change in _CHANGES.items():
        change(import_module(name))
    sys.modules["loadbalancer.config.options.group"]._get_defaults.cache_clear()


def _run_next_sitecustomize():
    """Run the module that this one hides, such as one with which a test injects a fault."""
    other_folders = [folder for folder in sys.path if folder != os.path.dirname(__file__)]
    spec = PathFinder.find_spec(__name__, other_folders)

    # It waits for the start of the program, because pydantic cannot build a model while Python initializes.
    def run_once(event, _):
        nonlocal spec
        if spec and event.startswith("cpython.run_"):
            from importlib.util import module_from_spec

            module, spec = module_from_spec(spec), None
            sys.modules[__name__] = module
            module.__spec__.loader.exec_module(module)

    if spec:
        sys.addaudithook(run_once)


if __name__ == "sitecustomize":
    if LOG_SOCKET_VARIABLE in os.environ:
        sys.meta_path.insert(0, _ChangingFinder())
    _run_next_sitecustomize()
