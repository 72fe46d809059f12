"""Tests of the check that keeps the client's modules in their layers."""

import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[1] / "layers.py"
PAGE = """## The client's layers

1. `file` and `recovery/log`
2. `write`
3. `deferral`
4. `fs` and `recovery`

## Another section

1. `stray`
"""


class Layers(unittest.TestCase):
    def check(self, name, code):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (root / "page.md").write_text(PAGE)
        (root / "src" / name).parent.mkdir(parents=True, exist_ok=True)
        (root / "src" / name).write_text(code)
        return subprocess.run([SCRIPT, root / "page.md", root / "src"], capture_output=True, text=True, check=False)

    def test_allowed_uses_pass(self):
        for name, code in [
            ("write/flush.rs", "use crate::file::Inode;\nuse super::Data;\nuse crate::recovery::{log::Entry};"),
            ("write.rs", "use crate::deferral::{Deferral, Stage};"),
            ("deferral/queue.rs", "use super::staging::Stager;\nfn f() { cx.coherence.ahead.lock(); }"),
            ("file.rs", "// See crate::fs.\n#[cfg(test)]\nmod tests {\n    use crate::fs::Fs;\n}"),
            ("file/tests.rs", "use crate::fs::Fs;"),
        ]:
            with self.subTest(name):
                result = self.check(name, code)
                self.assertEqual((result.returncode, result.stderr), (0, ""))

    def test_violations_are_named(self):
        for name, code, message in [
            ("file.rs", "use crate::write::Data;", "uses `write::Data` from layer 2"),
            ("file.rs", "fn f() { crate::fs::stop() }", "uses `fs::stop` from layer 4"),
            ("file.rs", "use crate::{\n    file::Inode,\n    fs::Fs,\n};", "uses `fs::Fs` from layer 4"),
            ("recovery/log.rs", "use super::handoff::Slot;", "uses `recovery::handoff::Slot` from layer 4"),
            ("fs.rs", "use crate::deferral::queue::Queue;", "only through the items of deferral.rs"),
            ("fs.rs", "use crate::deferral::{Deferral, queue};", "only through the items of deferral.rs"),
            ("fs.rs", "fn f() { cx.coherence\n    .ahead.lock(); }", "belongs to the deferral layer"),
            ("fs.rs", "use crate::inode::Inode;", "name the module that defines it"),
            ("stray.rs", "", "is in no layer"),
        ]:
            with self.subTest(code):
                result = self.check(name, code)
                self.assertEqual(result.returncode, 1)
                self.assertIn(message, result.stderr)
