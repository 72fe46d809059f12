"""The checker accepts a good run, and names each thing that is wrong in a bad one."""

import unittest
from dataclasses import replace
from typing import Any

from upgrade.checker import Evidence, Process, Read, violations

FILES = {"a": "1", "b": "2"}
GOOD = Evidence(
    acknowledged=FILES,
    reads=[Read("second", "a", "1")],
    trees={"source": {"first": FILES}, "mirror": {"distant": FILES}},
    granted_while_held=[False, False],
    granted_after_release=[True, True],
    processes=[Process("node 1", "0.4.0", True)],
    features_before={"source": 15, "mirror": 15},
    features_after={"source": 17, "mirror": 17},
    newest_features=17,
)


class Checker(unittest.TestCase):
    def rejects(self, text: str, **changes: Any) -> None:
        found = violations(replace(GOOD, **changes), "0.4.0")
        self.assertEqual(len(found), 1, found)
        self.assertIn(text, found[0])

    def test_a_good_run_passes(self) -> None:
        self.assertEqual(violations(GOOD, "0.4.0"), [])

    def test_a_failed_call_is_rejected(self) -> None:
        self.rejects("EIO", failed_calls=["EIO"])

    def test_a_wrong_read_under_load_is_rejected(self) -> None:
        self.rejects("second read wrong data from a", reads=[Read("second", "a", "2")])
        self.rejects("second read wrong data from c", reads=[Read("second", "c", "2")])

    def test_a_lost_changed_or_surplus_file_is_rejected_in_either_region(self) -> None:
        for region in GOOD.trees:
            for text, tree in (
                ("lacks b", {"a": "1"}),
                ("wrong data in b", FILES | {"b": "1"}),
                ("has b.part", FILES | {"b.part": "2"}),
            ):
                self.rejects(text, trees=GOOD.trees | {region: {"good": FILES, "bad": tree}})

    def test_a_lost_or_stuck_lock_is_rejected(self) -> None:
        self.rejects("that was held", granted_while_held=[False, True, False])
        self.rejects("that was released", granted_after_release=[True, False])

    def test_a_process_of_the_old_release_is_rejected(self) -> None:
        self.rejects("release 0.3.0", processes=[Process("node 1", "0.3.0", True)])
        self.rejects("release None", processes=[Process("a mount", None, True)])
        self.rejects("the new program", processes=[Process("node 1", "0.4.0", False)])

    def test_a_feature_version_that_did_not_rise_to_the_newest_is_rejected(self) -> None:
        self.rejects("mirror went from 15 to 16", features_after={"source": 17, "mirror": 16})
        self.rejects("source went from 17 to 17", features_before={"source": 17, "mirror": 15})

    def test_missing_evidence_is_rejected(self) -> None:
        self.rejects("not written and read", reads=[])
        self.rejects("the mirror were not read", trees={"source": {"first": FILES}})
        self.rejects("no other mount tried", granted_while_held=[])
        self.rejects("that was released", granted_after_release=[])
        self.rejects("no process", processes=[])
        self.rejects("mirror went from 15 to None", features_after={"source": 17})
