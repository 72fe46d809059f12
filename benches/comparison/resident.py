"""Keeps free memory resident in a virtual machine that would return it to its host.

Linux reports only free blocks of 2 MiB to the host, and the next use of such a block is many times
slower. A workload's time then depends on how long ago its pages were freed. This module touches
the free memory and frees all of it but one page of each block, so that no block is reported.

A smaller pool would be unfair. The page cache asks for whole blocks for large writes, and would
keep getting slow ones from the rest of the memory.
"""

import ctypes
import fcntl
import mmap
import os
import re
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

from launcher.processes import Failure

BLOCK_PAGES = (2 << 20) // mmap.PAGESIZE
PIPE_PAGES = 256
# An entry of /proc/self/pagemap, and its bits that give the physical page.
ENTRY_BYTES = 8
FRAME_MASK = (1 << 55) - 1
# For other processes and for this one's tables, while all other memory is in use.
SPARE_BYTES = 1 << 30
# Compaction counts as finished when it has scanned nothing for this long.
QUIET_SECONDS = 0.05
QUIET_POLLS_MAX = 200


def keep(cleanup: ExitStack) -> None:
    """Keeps the available memory resident until `cleanup` closes."""
    available = re.findall(r"MemAvailable: *(\d+) kB", Path("/proc/meminfo").read_text())
    if (size := int(available[0]) * 1024 - SPARE_BYTES) < SPARE_BYTES:
        raise Failure("too little memory is available; run without RESIDENT")
    with mmap.mmap(-1, size - size % mmap.PAGESIZE, flags=mmap.MAP_PRIVATE) as memory:
        # One pinned page would keep all of a huge page in use.
        memory.madvise(mmap.MADV_NOHUGEPAGE)
        pages = len(memory) // mmap.PAGESIZE
        memory[:: mmap.PAGESIZE] = bytes(pages)
        start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
        pin(one_page_of_each_block(start, pages), cleanup)


def one_page_of_each_block(start: int, pages: int) -> Iterable[int]:
    with open("/proc/self/pagemap", "rb") as pagemap:
        pagemap.seek(start // mmap.PAGESIZE * ENTRY_BYTES)
        entries = memoryview(pagemap.read(pages * ENTRY_BYTES)).cast("Q")
    addresses = {
        (entry & FRAME_MASK) // BLOCK_PAGES: start + page * mmap.PAGESIZE
        for page, entry in enumerate(entries)
    }
    if len(addresses) < pages // BLOCK_PAGES:
        raise Failure("the kernel hides physical addresses; run without RESIDENT")
    return addresses.values()


def pin(addresses: Iterable[int], cleanup: ExitStack) -> None:
    """Gives the pages to pipes. Compaction would move pages that are merely mapped."""
    libc = ctypes.CDLL(None, use_errno=True)
    for number, address in enumerate(addresses):
        if number % PIPE_PAGES == 0:
            reader, writer = os.pipe()
            cleanup.callback(os.close, reader)
            cleanup.callback(os.close, writer)
            fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, PIPE_PAGES * mmap.PAGESIZE)
        page = (ctypes.c_size_t * 2)(address, mmap.PAGESIZE)
        if libc.vmsplice(writer, page, ctypes.c_size_t(1), 0) < 0:
            raise Failure(f"cannot pin memory: {os.strerror(ctypes.get_errno())}")


def wait_for_compaction() -> None:
    """A request for a huge page starts a search that takes a core, and that the pins prolong."""
    before = None
    for _ in range(QUIET_POLLS_MAX):
        scanned = re.findall(r"compact_\w+_scanned (\d+)", Path("/proc/vmstat").read_text())
        if scanned == before:
            return
        before = scanned
        time.sleep(QUIET_SECONDS)
    print("    warning: the kernel is still compacting memory", flush=True)
