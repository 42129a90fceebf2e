"""The former name of `server.lazy`. Algorithms that people have written for the simulator import it."""

import sys

from server.lazy import errors, ids, log, messages, replica, table, timestamps

for _module in (errors, ids, log, messages, replica, table, timestamps):
    sys.modules[_module.__name__.replace("server.lazy", __name__)] = _module
