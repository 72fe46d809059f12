"""The group `tree`: searching a source tree, which is Python's standard library."""

import os
import shlex
import shutil
import sysconfig
from pathlib import Path

from launcher.processes import capture

from ..content import expect
from ..systems import System
from .steps import parallel


def run(system: System) -> None:
    writer, reader = system.mount() / "lib", system.mount() / "lib"
    library = Path(sysconfig.get_path("stdlib"))
    everything = (path.relative_to(library) for path in library.rglob("*.py"))
    sources = [path for path in everything if not {"site-packages", "test"} & set(path.parts)]
    for source in sources:
        (writer / source).parent.mkdir(parents=True, exist_ok=True)
    parallel(16, lambda source: shutil.copyfile(library / source, writer / source), sources)
    system.pause()

    def shell(script: str) -> bytes:
        return capture("sh", "-ec", script)

    def look_for_missing_names() -> list[bool]:
        return [os.path.exists(f"{reader}/json/no{number % 100}.py") for number in range(10000)]

    top = shlex.quote(str(reader))
    grep = f"grep -rc import {top};"
    listing = system.measure("find -ls of a source tree, cold", lambda: shell(f"find {top} -ls"))
    cold = system.measure("grep -r, cold", lambda: shell(grep))
    system.pause()
    warm = system.measure("grep -r ten times, warm", lambda: shell(grep * 10))
    found = system.measure("10,000 misses on a search path", look_for_missing_names)

    expect("the number of files that find listed", listing.count(b".py\n"), len(sources))
    expect("the number of missing names that were found", sum(found), 0)
    counts = []
    for source in sources:
        content = (library / source).read_bytes()
        expect(f"the content of {reader / source}", (reader / source).read_bytes(), content)
        matches = sum(b"import" in line for line in content.split(b"\n"))
        counts.append(os.fsencode(f"{reader / source}:{matches}"))
    expect("the output of the cold grep", sorted(cold.splitlines()), sorted(counts))
    expect("the output of the warm grep", sorted(warm.splitlines()), sorted(counts * 10))
