"""The group `further`: programs that show whether the gains in `programs` carry over.

Do not tune heliofs for them. Maildir delivery and SQLite are not independent evidence, because
links between delegated directories and unlocks were optimized with them in mind.
"""

import difflib
import gzip
import os
import random
from pathlib import Path

from launcher.processes import capture

from ..content import expect
from ..systems import System
from .programs import hosts
from .programs.checks import expect_files, expect_rows, files_in
from .programs.inputs import inserts

FILES = 100
FILES_PER_DIRECTORY = 10
TRANSACTIONS = 1000
# A line has 50 bytes, so a file has 2 to 40 kB.
LINES = (40, 800)

CONTROL = b"""\
Package: sample
Version: 1
Architecture: all
Maintainer: Benchmark <benchmark@example.com>
Description: Sample files
"""

DELIVER = """\
import mailbox, pathlib, sys
box = mailbox.Maildir(sys.argv[1])
for path in sorted(pathlib.Path(sys.argv[2]).glob("*/*")):
    box.add(path.read_bytes())
"""

# Container images often turn off dpkg's syncs, and the default log is outside of the root.
INSTALL = 'dpkg --root "$A/root" --refuse-unsafe-io --log "$S/dpkg.log" -i "$S/sample.deb" >&2'


def run(system: System) -> None:
    # dpkg-deb rejects a control directory that others cannot read.
    os.umask(0o022)
    count = FILES * system.conditions.programs_scale
    files = {f"{it // FILES_PER_DIRECTORY}/{it}": message(it) for it in range(count)}
    patched = {name: data.replace(b"Subject:", b"Subject: Re:") for name, data in files.items()}
    inputs = Path("inputs").absolute()
    prepare(inputs, files, patched)
    hosts.mount(system, inputs)

    deliver = '"$PYTHON" "$S/deliver.py" "$A/mail" "$S/package/opt"'
    hosts.measure(system, f"Maildir delivery of {count:,} messages", deliver)
    hosts.shell('mkdir -p "$A"/root/var/lib/dpkg/{info,updates}; >"$A/root/var/lib/dpkg/status"')
    hosts.measure(system, f"dpkg -i of {count:,} files", INSTALL)
    hosts.shell('cp -r "$S/package/opt" "$A/tree"')
    hosts.measure(system, f"patch -p1 on {count:,} files", 'patch -s -p1 -d "$A/tree" <"$S/diff"')
    hosts.shell('cp -r "$S/package/opt" "$A/logs"')
    hosts.measure(system, f"gzip -r of {count:,} files", 'gzip -r "$A/logs"')
    rows = TRANSACTIONS * system.conditions.programs_scale
    pragmas = "pragma journal_mode=wal; pragma synchronous=normal;\n"
    (inputs / "inserts.sql").write_text(pragmas + inserts(rows))
    label = f"SQLite with a WAL and synchronous=normal, {rows:,} transactions"
    hosts.measure(system, label, 'sqlite3 "$A/wal.db" <"$S/inserts.sql" >&2')

    results = hosts.download(system)
    expect_rows(results / "wal.db", "wal", rows)
    delivered = files_in(results / "mail/new").values()
    expect("the delivered mail", sorted(delivered), sorted(files.values()))
    expect_files(results / "mail/tmp", {})
    expect_files(results / "root/opt", files)
    database = results / "root/var/lib/dpkg"
    status = capture("dpkg-query", "--admindir", database, "-Wf", "${Status}", "sample")
    expect("the status of the package", status, b"install ok installed")
    expect_files(results / "tree", patched)
    logs = files_in(results / "logs")
    expect("the compressed files", sorted(logs), sorted(f"{name}.gz" for name in files))
    for name, data in files.items():
        expect(f"the content of {name}.gz", gzip.decompress(logs[f"{name}.gz"]), data)


def message(number: int) -> bytes:
    source = random.Random(number)
    body = "".join(f"{source.randbytes(24).hex()}.\n" for _ in range(source.randint(*LINES)))
    return f"Subject: {number}\n\n{body}".encode()


def prepare(inputs: Path, files: dict[str, bytes], patched: dict[str, bytes]) -> None:
    contents = {"package/DEBIAN/control": CONTROL, "deliver.py": DELIVER.encode(), "diff": b""}
    for name, data in files.items():
        contents[f"package/opt/{name}"] = data
        old, new = (it.decode().splitlines(keepends=True) for it in (data, patched[name]))
        diff = difflib.unified_diff(old, new, f"a/{name}", f"b/{name}")
        contents["diff"] += "".join(diff).encode()
    for name, data in contents.items():
        (inputs / name).parent.mkdir(parents=True, exist_ok=True)
        (inputs / name).write_bytes(data)
    capture("dpkg-deb", "-Zgzip", "--build", inputs / "package", inputs / "sample.deb")
