"""The group `dataset`: a training job that reads many images, and then larger shards."""

import random

from ..content import MIB, read, write
from ..systems import System
from .steps import parallel

IMAGE = 110 << 10
SHARD = 16 * MIB
THREADS = 16


def run(system: System) -> None:
    writer, reader = system.mount(), system.mount()
    images = [f"data/{number // 200}/{number}.jpg" for number in range(4000)]
    shards = [f"data/shard{number}" for number in range(24)]
    for number in range(20):
        (writer / f"data/{number}").mkdir(parents=True)

    def write_images() -> None:
        parallel(THREADS, lambda name: write(writer / name, IMAGE, sync=name == images[-1]), images)

    def read_images() -> None:
        parallel(THREADS, lambda name: read(reader / name, IMAGE), images)

    def read_shards() -> None:
        for name in shards:
            read(reader / name, SHARD)

    system.measure("write 4,000 x 110 KiB, 16 threads", write_images)
    system.pause()
    for epoch in (1, 2):
        random.Random(epoch).shuffle(images)
        system.measure(f"shuffled epoch {epoch}, 16 threads", read_images)
        system.pause()
    for name in shards:
        write(writer / name, SHARD)
    system.measure("24 shards of 16 MiB in turn, cold", read_shards)

    parallel(THREADS, lambda name: system.verify(reader / name, IMAGE), images)
    for name in shards:
        system.verify(reader / name, SHARD)
