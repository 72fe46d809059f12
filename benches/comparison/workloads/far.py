"""The group `far`: reading small files while the only metadata server is 20 ms away."""

from .. import processes
from ..content import expect, write
from ..systems import System
from .steps import parallel

DIRECTORIES = 8
FILES = 25
SIZE = 20000


def run(system: System) -> None:
    writer, reader = system.mount(), system.mount()

    def names_in(directory: int) -> list[str]:
        return [f"d{directory}/{directory * FILES + number}" for number in range(FILES)]

    def fill(directory: int) -> None:
        (writer / f"d{directory}").mkdir()
        names = names_in(directory)
        for name in names:
            write(writer / name, SIZE, sync=name == names[-1])

    def grep() -> bytes:
        return processes.run("sh", "-c", 'grep -rc a "$0"/d?', reader)

    parallel(DIRECTORIES, fill, range(DIRECTORIES))
    for state in ("cold", "warm"):
        system.pause()
        output = system.measure(f"far: grep -r of 200 files, {state}", grep)
        expect("the number of files that grep read", output.count(b"\n"), DIRECTORIES * FILES)

    names = [name for directory in range(DIRECTORIES) for name in names_in(directory)]
    parallel(32, lambda name: system.verify(reader / name, SIZE), names)
