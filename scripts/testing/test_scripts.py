"""Tests of the scripts that decide what is built, and what is possible on this machine.

They run as root, after `scripts/setup first-tier`.
"""

import http.server
import json
import os
import platform
import shutil
import subprocess
import tempfile
import threading
import unittest
from pathlib import Path

REPO = Path(__file__).resolve().parents[2]
CACHES = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
TOOLS = Path(os.environ.get("HELIOFS_CACHE") or CACHES / "heliofs").resolve() / "tools"
AS_IN_A_CONTAINER = ["setpriv", "--bounding-set", "-sys_admin"]


class Checkout(unittest.TestCase):
    """A copy of the scripts with an empty cache, in which nothing really compiles."""

    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        for name in ["scripts", ".config"]:
            shutil.copytree(REPO / name, self.root / name)
        for name in ["Cargo.toml", "Cargo.lock"]:
            shutil.copy(REPO / name, self.root)
        for name in [".cargo", "jepsen", "jepsen/model", "bin", "cache"]:
            (self.root / name).mkdir()
        (self.root / "cache/tools").symlink_to(TOOLS)
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("HELIOFS")},
            "HELIOFS_CACHE": str(self.root / "cache"),
            "CARGO_TARGET_DIR": str(self.root / "target"),
            "PATH": f"{self.root}/bin:{os.environ['PATH']}",
            "no_proxy": "127.0.0.1",
        }
        crates = [{"name": name, "manifest_path": "crate/Cargo.toml"} for name in ["librocksdb-sys", "lz4-sys"]]
        (self.root / "metadata").write_text(json.dumps({"packages": crates}))
        self.fake("bin/cargo", 'case "$1 $2" in metadata*) cat metadata ;; *list) cat listing ;; *) echo cargo "$@" ;; esac')
        self.fake("scripts/rocksdb-compile", 'echo compiled >"$1/librocksdb.a"')
        self.fake("scripts/rocksdb-prebuilt", 'echo prebuilt >"$1/librocksdb.a"')

    def fake(self, name, commands):
        (self.root / name).write_text(f"#!/bin/sh\n{commands}\n")
        (self.root / name).chmod(0o755)

    def call(self, *command, status=0):
        ran = subprocess.run(command, cwd=self.root, env=self.environment, capture_output=True, text=True, check=False)
        self.assertEqual(ran.returncode, status, ran.stdout + ran.stderr)
        return ran


class WrongBytes(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\nwrong")


class RocksDb(Checkout):
    def library(self, profile):
        directory = self.call("scripts/rocksdb", profile).stdout.strip()
        return Path(directory, "librocksdb.a").read_text().strip()

    def test_a_release_never_gets_the_prebuilt_library(self):
        found = [self.library(profile) for profile in ["debug", "release", "debug"]]
        self.assertEqual(found, ["prebuilt", "compiled", "prebuilt"])

    # This also fails if Cargo.lock has moved to a version that is not pinned.
    @unittest.skipUnless(platform.machine() == "x86_64", "only x86-64 has a prebuilt library")
    def test_a_download_with_another_checksum_is_replaced_by_compiling(self):
        shutil.copy(REPO / "scripts/rocksdb-prebuilt", self.root / "scripts")
        server = self.enterContext(http.server.HTTPServer(("127.0.0.1", 0), WrongBytes))
        threading.Thread(target=server.serve_forever).start()
        self.addCleanup(server.shutdown)
        self.environment["HELIOFS_CONDA_FORGE"] = f"http://127.0.0.1:{server.server_port}/mirror"
        self.assertIn("has the checksum", self.call("scripts/rocksdb", "debug").stderr)
        self.assertEqual(self.library("debug"), "compiled")

    def test_a_failed_compilation_leaves_no_library(self):
        self.fake("scripts/rocksdb-compile", 'echo half >"$1/librocksdb.a"; exit 1')
        self.call("scripts/rocksdb", "release", status=1)
        self.fake("scripts/rocksdb-compile", 'echo whole >>"$1/librocksdb.a"')
        self.assertEqual(self.library("release"), "whole")


class Prerequisites(Checkout):
    def list_tests(self):
        (self.root / "jepsen/model/holder.py").write_text("print('holds')")
        self.fake("program", "echo 'test mounts ... ignored, needs root and FUSE'; echo 'test stores ... ignored, needs SeaweedFS'")
        tests = {name: {"ignored": name != "plain", "filter-match": {"status": "matches"}} for name in ["mounts", "stores", "plain"]}
        listing = {"rust-suites": {"program": {"binary-path": "./program", "testcases": tests}}}
        (self.root / "listing").write_text(json.dumps(listing))

    def test_the_first_tier_skips_and_reports_only_what_needs_privileges(self):
        self.list_tests()
        self.assertNotIn("--skip", self.call("scripts/test", "--first-tier").stdout)
        output = self.call(*AS_IN_A_CONTAINER, "scripts/test", "--first-tier").stdout
        self.assertIn(" -- --skip mounts\n", output)
        self.assertIn("Left out: 1 of the selected tests, because they need root and FUSE", output)

    def test_the_other_tests_fail_without_privileges_before_they_compile(self):
        for mode in [[], ["--second-tier"], ["--chaos"]]:
            ran = self.call(*AS_IN_A_CONTAINER, "scripts/test", *mode, status=1)
            self.assertIn("these tests need root and FUSE", ran.stderr)

    def test_both_commands_of_the_readme_reject_an_old_compiler(self):
        self.fake("bin/rustc", "echo rustc 1.85.0")
        for command in [["scripts/demo"], ["scripts/test", "--first-tier"]]:
            self.assertIn("Rust 1.85.0 is too old", self.call(*command, status=1).stderr)
