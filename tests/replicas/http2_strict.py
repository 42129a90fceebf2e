"""An h2c replica that allows no HPACK table, or that serves only one request on each connection.

`MODE=no-table` sets SETTINGS_HEADER_TABLE_SIZE to 0 and enforces it from the first header block.
`MODE=goaway` sends GOAWAY ahead of the first response, as nginx does with `keepalive_requests 1`.
"""

import asyncio
import os
import struct
from contextlib import closing, suppress

import h2.config
import h2.connection
import h2.events
import h2.exceptions
from h2.settings import SettingCodes


def encode_goaway(last_stream_id: int) -> bytes:
    """Encode the frame without h2, which sends nothing more after its own GOAWAY."""
    return struct.pack(">LBLLL", 8 << 8 | 0x7, 0, 0, last_stream_id, 0)


async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
    connection.initiate_connection()
    if os.environ["MODE"] == "no-table":
        connection.update_settings({SettingCodes.HEADER_TABLE_SIZE: 0})
        connection.decoder.max_allowed_table_size = 0
    writer.write(connection.data_to_send())
    has_sent_goaway = False
    with closing(writer), suppress(ConnectionError, h2.exceptions.ProtocolError):
        while data := await reader.read(65_536):
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.StreamEnded) and not has_sent_goaway:
                    if os.environ["MODE"] == "goaway":
                        writer.write(encode_goaway(event.stream_id))
                        has_sent_goaway = True
                    connection.send_headers(event.stream_id, [(":status", "200")])
                    connection.send_data(event.stream_id, b"served", end_stream=True)
            writer.write(connection.data_to_send())


async def main() -> None:
    async with await asyncio.start_server(serve, "127.0.0.1", int(os.environ["PORT"])) as server:
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(main())
