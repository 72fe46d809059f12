"""The scenes pass on a local file system, and fail on one with a planted fault."""

import errno
import os
import tempfile
import unittest
from contextlib import chdir
from unittest.mock import patch

from differential.checker import violation
from differential.files import Files
from differential.scenes import SCENES
from differential.team import Team


def search(scene, episodes):
    """A second local directory stands for the mounts. Returns the first wrong result."""
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as work,
        chdir(work),
        patch.object(Files, "idle", lambda *_: None),
    ):
        for directory in (".", "local", "mount"):
            os.makedirs(directory, exist_ok=True)
            os.chmod(directory, 0o777)
        team = Team("local", dict.fromkeys("abc", "mount"))
        try:
            for number in range(episodes):
                team.enter(str(number))
                for turns in SCENES[scene](str(number), "abc", number == 0).episode():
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


class Scenes(unittest.TestCase):
    def test_a_local_file_system_passes(self):
        for scene in SCENES:
            with self.subTest(scene):
                self.assertIsNone(search(scene, 3))

    def test_a_call_that_succeeds_without_effect_is_noticed(self):
        for scene, method in (
            ("locks", "ftruncate"),
            ("locks", "fchmod"),
            ("counter", "lock"),
            ("ranges", "store"),
            ("reopen", "chmod"),
            ("names", "path"),
        ):
            with self.subTest(method), planted(method, lambda *_: None):
                self.assertIsNotNone(search(scene, 20))

    def test_an_error_of_an_unsynchronized_reader_is_noticed(self):
        with planted("count_zeros", interrupted):
            self.assertTrue(search("log", 20).actor.is_reader)

    def test_the_seed_decides_the_calls(self):
        for scene in SCENES.values():
            first, same, other = (list(scene(seed, "ab").episode()) for seed in "112")
            self.assertEqual(first, same)
            self.assertNotEqual(first, other)
