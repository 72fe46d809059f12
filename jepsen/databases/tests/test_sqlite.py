"""Damage to a real database in a local directory reaches the checker and fails the final checks."""

import contextlib
import os
import sqlite3
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from databases.sqlite import Sqlite

JEPSEN = Path(__file__).resolve().parents[2]


class FinalChecks(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.dict(os.environ, PYTHONPATH=str(JEPSEN)))
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        os.mkdir("test")
        self.database = Sqlite("test", "delete", [("a", ".")], seed=1)
        number, (row,) = self.database.history.send(["body"])
        self.change(f"insert into entries values ({row}, 'tag', 0, 'body')")
        self.database.history.acknowledge(number)

    def change(self, script):
        with contextlib.closing(sqlite3.connect("test/db")) as connection:
            connection.executescript(script)

    def verdict(self):
        self.database.verify(".")
        return "\n".join(self.database.history.violations)

    def test_an_intact_database_passes(self):
        self.assertEqual(self.verdict(), "")

    def test_a_lost_row_is_found(self):
        self.change("delete from entries")
        self.assertIn("acknowledged rows are missing", self.verdict())

    def test_content_that_is_not_text_is_found(self):
        self.change("update entries set body = x'ff00'")
        self.assertIn("wrong content", self.verdict())

    def test_a_damaged_index_is_found(self):
        file = Path("test/db")
        before, _, after = file.read_bytes().rpartition(b"tag")
        file.write_bytes(before + b"gat" + after)
        self.assertIn("integrity_check failed", self.verdict())
