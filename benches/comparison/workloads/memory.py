"""The group `memory`: the peak resident memory of a mount with 64 parallel readers."""

from launcher.usage import memory_mib

from ..content import MIB, read, write
from ..systems import System
from .steps import parallel

READERS = 64
# Together the files are several times the buffer, so unbounded read-ahead would show.
SIZE = 32 * MIB
NAMES = [f"stream{number}" for number in range(READERS)]
# The default of both file systems, and a smaller size that shows whether the option takes effect.
BUFFERS_MIB = (300, 100)


def run(system: System) -> None:
    writer = system.mount()
    parallel(8, lambda name: write(writer / name, SIZE), NAMES)
    for buffer_mib in BUFFERS_MIB:
        read_all(system, buffer_mib)


def read_all(system: System, buffer_mib: int) -> None:
    reader = system.mount("--buffer-size", f"{buffer_mib}M")
    label = f"64 readers of 32 MiB, cold, --buffer-size {buffer_mib}M"
    idle_mib = memory_mib(system.mounts[reader], "VmRSS")
    system.measure(label, lambda: parallel(READERS, lambda name: read(reader / name, SIZE), NAMES))
    # The kernel tracks the peak, so even a short one cannot be missed.
    peak_mib = memory_mib(system.mounts[reader], "VmHWM")
    system.samples[label].update(buffer_mib=buffer_mib, idle_mib=idle_mib, peak_mib=peak_mib)
    for name in NAMES:
        system.verify(reader / name, SIZE)
