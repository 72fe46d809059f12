"""Forwards TCP connections on loopback and adds a round-trip time.

Usage: relay PORT TARGET_PORT ROUND_TRIP_MS
"""

import asyncio
import sys
import time
from asyncio import StreamReader, StreamWriter


async def forward(reader: StreamReader, writer: StreamWriter, delay: float) -> None:
    # With a queue, the delay does not limit the throughput. Empty data ends the stream.
    queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def deliver() -> None:
        while (item := await queue.get())[1]:
            await asyncio.sleep(item[0] - time.monotonic())
            writer.write(item[1])
        writer.close()

    delivery = asyncio.create_task(deliver())
    try:
        while data := await reader.read(1 << 16):
            queue.put_nowait((time.monotonic() + delay, data))
    finally:
        queue.put_nowait((0, b""))
        await delivery


async def serve(port: int, target: int, round_trip_ms: int) -> None:
    delay = round_trip_ms / 2000

    async def connect(reader: StreamReader, writer: StreamWriter) -> None:
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target)
            await asyncio.gather(
                forward(reader, far_writer, delay), forward(far_reader, writer, delay)
            )
        except OSError:
            # The client sees the failure as a closed connection.
            writer.close()

    server = await asyncio.start_server(connect, "127.0.0.1", port)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(*map(int, sys.argv[1:])))
