"""The scenes pass on a local file system, and fail on one with a planted fault."""

import errno
import os
import tempfile
import unittest
from contextlib import chdir
from ctypes import c_double
from pathlib import Path
from unittest.mock import patch

from differential.calls import SPARE
from differential.checker import violation
from differential.files import Files
from differential.scenes import SCENES
from differential.scenes.jobs import Jobs
from differential.scenes.scene import ROUNDS
from differential.team import Team


def search(scene, episodes, outage_until=0, kill_mount=lambda _: None):
    """A second local directory stands for the mounts. Returns the first wrong result."""
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as work,
        chdir(work),
        patch.object(Files, "idle", lambda *_: None),
    ):
        for directory in (".", "local", "mount"):
            os.makedirs(directory, exist_ok=True)
            os.chmod(directory, 0o777)
        hosts = "abc" + SPARE * SCENES[scene].has_spare
        team = Team("local", dict.fromkeys(hosts, "mount"), c_double(outage_until), kill_mount)
        try:
            for number in range(episodes):
                team.enter(str(number))
                for turns in SCENES[scene](str(number), hosts, number == 0).episode():
                    if wrong := violation(team.play(turns), []):
                        return wrong
        finally:
            team.end()
    return None


def planted(method, fault):
    right = getattr(Files, method)

    def either(files, *arguments):
        return (fault if files._root.startswith("mount") else right)(files, *arguments)

    return patch.object(Files, method, either)


def interrupted(*_):
    raise OSError(errno.EINTR, "planted")


def fails_once():
    errors = [OSError(errno.EIO, "planted")]

    def fault(*_):
        if errors:
            raise errors.pop()

    return fault


class Scenes(unittest.TestCase):
    def test_a_local_file_system_passes(self):
        for name, scene in SCENES.items():
            # Each job needs a fork, which takes longer than all of its calls.
            rounds = 6 if issubclass(scene, Jobs) else ROUNDS
            with self.subTest(name), patch("differential.scenes.scene.ROUNDS", rounds):
                self.assertIsNone(search(name, 3))

    def test_a_call_that_succeeds_without_effect_is_noticed(self):
        for scene, method in (
            ("locks", "ftruncate"),
            ("locks", "fchmod"),
            ("counter", "lock"),
            ("ranges", "store"),
            ("reopen", "chmod"),
            ("names", "path"),
            ("jobs", "store"),
            ("standby", "chmod"),
        ):
            with self.subTest(method), planted(method, lambda *_: None):
                self.assertIsNotNone(search(scene, 20))

    def test_an_error_of_an_unsynchronized_reader_is_noticed(self):
        with planted("count_zeros", interrupted):
            self.assertTrue(search("log", 20).actor.is_reader)

    def test_a_program_repeats_a_failed_call_only_in_an_outage(self):
        for outage_until, goes_on in ((0, False), (float("inf"), True)):
            with planted("fsync", fails_once()), patch("differential.program.RETRY_PAUSE", 0):
                wrong = search("barrier", 1, outage_until)
            self.assertEqual((wrong.call.name, wrong.went_on), ("fsync", goes_on))

    def test_records_that_die_with_the_spare_mount_are_noticed(self):
        def lose_records(host):
            for file in Path("mount").glob(f"*/{host}1?"):
                os.truncate(file, file.stat().st_size - 1)

        self.assertEqual(search("journal", 1, kill_mount=lose_records).call.name, "read")

    def test_the_seed_decides_the_calls(self):
        for scene in SCENES.values():
            first, same, other = (list(scene(seed, "ab").episode()) for seed in "112")
            self.assertEqual(first, same)
            self.assertNotEqual(first, other)
