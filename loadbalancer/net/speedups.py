"""Loads the C extension `_speedups.c`, which only the compiled build has.

The Python code is its specification and its fallback, and `tests/speedups` compares the two:

- `HeadScanner(classify_name, is_significant_line)` validates an HTTP/1.1 head at the start of a packet, in a
  single pass. Its methods return None unless the head is complete and plainly valid. Whatever they accept,
  llhttp accepts too, with the same result.
  - `scan_request(packet)` returns a `ScannedRequest`, and stands in for `RequestReader.read`.
  - `scan_response(packet)` returns a `ScannedResponse`, and stands in for `parse_response_head`.
- `get_header`, `get_header_values` and `replace_first` stand in for the functions of those names in
  `proxy.message.raw_head`.
- `select_lines(head, names, table)` and `remove_lines(head, names, table)` stand in for the methods of
  `raw_head.HeaderFilter`.
- `HpackDecoder` stands in for the class of that name in `proxy.http2.hpack`, which first calls `init_hpack`.
- `encode_response_head` stands in for `ResponseHeadEncoder.encode_lines`.
- `is_simple_path` stands in for `request_decoder.SIMPLE_PATH`.
- `read_socket` and `write_socket` stand in for `os.read` and `os.write` on a non-blocking socket.
- `get_send_queue_size` stands in for the ioctl in the function of that name in `sockets`.
- `accept_socket` stands in for the function of that name in `sockets`. It exists only on Linux.

The scanner does not know which headers the proxy inspects. It calls `classify_name` with each lowercase
header name that it has not cached, and gets one of the four actions below. The lines that it keeps form the
*summary*. A search for the significant headers finds the same in the summary as in the whole head, so the
summary serves as a cache key.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

IGNORE: Final = 0
"""The header is left out of the summary."""
KEEP_NAME: Final = 1
"""The summary gets the name and the colon."""
KEEP_LINE: Final = 2
"""The summary gets the whole line."""
KEEP_IF_SIGNIFICANT: Final = 3
"""The summary gets the whole line if `is_significant_line` returns true for it."""

ScannedRequest = tuple[bytes, bytes, int, int, bytes, bytes]
"""The result of `scan_request`: (head without the final empty line, summary of the inspected headers,
Content-Length or -1, number of headers, method, target).
"""

ScannedResponse = tuple[bytes, bytes, int]
"""The head without its empty line, the summary including the status line, and the Content-Length or -1."""


def _import_extension() -> Any:
    name = "loadbalancer.net._speedups"
    return import_module(name) if find_spec(name) else None


SPEEDUPS: Final = _import_extension()
"""The extension module, or None in the pure Python build."""
