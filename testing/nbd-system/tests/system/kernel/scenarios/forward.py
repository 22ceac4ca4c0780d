"""Forwards ports of 127.0.0.1 to the same ports of another host.

forward.py HOST PORT...
"""

import asyncio
import contextlib
import sys


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    _, port = writer.get_extra_info("sockname")
    with contextlib.suppress(OSError), contextlib.closing(writer):
        host_reader, host_writer = await asyncio.open_connection(sys.argv[1], port)
        await asyncio.gather(copy(reader, host_writer), copy(host_reader, writer))


async def main() -> None:
    servers = [await asyncio.start_server(forward, "127.0.0.1", int(port)) for port in sys.argv[2:]]
    print("listening", flush=True)
    await asyncio.gather(*(server.serve_forever() for server in servers))


asyncio.run(main())
