"""The program that reads and writes the data of services for a backup.

It runs in a process of its own for persistent paths, and in a container for volumes, because only root can
read all files of a volume and keep their owners. Its source is passed to that Python, so it uses only the
standard library and the modules that `data_stream.TOOL_MODULES` lists.

The first line of the input is a request in JSON. Its `roots` are the files or directories to work on, and its
`command` is one of these:

    inspect     tells which roots have data
    pack        begins to write the roots as tar members, with the names `data/NUMBER/PATH`. If the copy is
                not consistent, `copy-frozen` should follow while the programs are frozen. `finish` writes the
                remaining members. The next `pack` may follow that.
    unpack      reads `size` bytes of such members into a staging directory for each root. At the next line of
                input, it copies the present data aside. At the one after that, it puts the new data in place.

The output consists of frames. Each step ends with a message in JSON, which has `error` if the step failed.
The program exits when its input ends, and first removes whatever it has not put in place. Nothing is thus
left half done if the load balancer is killed.

The engine's archive API would need no container with Python, but it cannot use SQLite's backup API.
"""

import errno
import json
import os
import sys
from contextlib import suppress
from typing import IO

from loadbalancer.artifacts.backup.packing import pack
from loadbalancer.artifacts.backup.tool_protocol import BLOCK_BYTES, Message, Output, Root
from loadbalancer.artifacts.backup.unpacking import MalformedArchiveError, unpack


def run(input: IO[bytes], output: Output) -> Message:
    """Carry out the request in `input`, and return the last message. Raise `EOFError` if the input ends."""
    request = json.loads(input.readline() or b"null")
    if request is None:
        raise EOFError
    roots = [Root(**fields) for fields in request["roots"]]

    try:
        if request["command"] == "inspect":
            return {"has_data": [root.has_data for root in roots]}
        if request["command"] == "unpack":
            return unpack(request, roots, input, output)
        pack(request, input, output)
    except MalformedArchiveError as error:
        return {"error": str(error), "errno": errno.EBADMSG, "path": ""}
    except OSError as error:
        return {"error": error.strerror or str(error), "errno": error.errno, "path": error.filename or ""}


def _exit_at_end_of_input() -> None:
    while os.read(0, BLOCK_BYTES):
        pass
    os._exit(0)


def main() -> None:
    output = Output(sys.stdout.buffer)
    with suppress(EOFError, BrokenPipeError):
        output.send(run(sys.stdin.buffer, output))

    # When a container exits, its engine discards the output that has not been delivered.
    _exit_at_end_of_input()
