"""The group `space`: what the transactions of a small database add to the bucket."""

import random
import shutil
from collections import Counter
from pathlib import Path
from urllib.request import ProxyHandler, build_opener
from xml.etree import ElementTree

from launcher.processes import capture

from ..content import MIB, expect
from ..systems import BUCKET_PORT, System

# These rows of 300 random bytes fill 4 MiB.
ROWS = 13_000
TRANSACTIONS = 300
ROWS_PER_TRANSACTION = 10
KINDS = ("segments_mib", "log_mib", "checkpoints_mib")


def run(system: System) -> None:
    fill = f"insert into t select randomblob(300) from generate_series(1, {ROWS})"
    capture("sqlite3", "space.db", f"create table t(x); {fill}")
    choose = random.Random(1)
    with Path("updates.sql").open("w") as script:
        for _ in range(TRANSACTIONS):
            rows = tuple(choose.sample(range(1, ROWS + 1), ROWS_PER_TRANSACTION))
            script.write(f"update t set x = randomblob(300) where rowid in {rows};\n")
    mount = system.mount()
    shutil.copyfile("space.db", mount / "space.db")
    before = stored_after_unmount(system, mount)

    mount = system.mount()
    label = f"SQLite, {TRANSACTIONS} transactions in 4 MiB"
    system.measure(label, lambda: capture("sqlite3", mount / "space.db", ".read updates.sql"))
    after = stored_after_unmount(system, mount)
    added = {kind: (after[kind] - before[kind]) / MIB for kind in KINDS}
    system.samples[label].update(added, total_mib=sum(added.values()))

    mount = system.mount()
    journals = (it.stat().st_size for it in (mount / ".trash").rglob("*") if it.is_file())
    system.samples[label]["trash_mib"] = sum(journals) / MIB
    state = capture("sqlite3", mount / "space.db", "pragma integrity_check")
    expect("the integrity check", state, b"ok\n")


def stored_after_unmount(system: System, mount: Path) -> Counter[str]:
    """The bytes in the bucket by kind, once the inline data has moved and the log is uploaded."""
    system.unmount(mount)
    system.pause()
    with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{BUCKET_PORT}/bench") as response:
        listing = ElementTree.fromstring(response.read())
    sizes: Counter[str] = Counter()
    for entry in listing.iter("Contents"):
        sizes[kind_of(entry.findtext("Key", ""))] += int(entry.findtext("Size", ""))
    return sizes


def kind_of(key: str) -> str:
    if "/.heliofs-backup/" not in key:
        return "segments_mib"
    return "log_mib" if "/.log-" in key else "checkpoints_mib"
