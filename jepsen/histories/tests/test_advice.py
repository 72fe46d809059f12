"""Reading `status`, and following its suggestions."""

import json
import unittest

from .. import status
from ..advice import ATTEMPTS, Operator, complete
from ..facts import Observation, Visit
from .history import OLD, History, mirrored, writes

A, B, C = (f"helio://127.0.0.1:700{it}/vol" for it in (1, 2, 3))
FORCE = "heliofs mirror promote --force --i-know-the-source-is-dead"


def handed_over():
    return mirrored().good("promote b", b=writes(OLD)).model


class Status(unittest.TestCase):
    def test_suggestions_come_from_the_commands_and_the_text_of_problems(self):
        problem = {"title": "", "volume": "vol", "detail": "Run `heliofs one`, not `ls`."}
        problems = [
            {**problem, "level": "warning", "commands": [{"line": "heliofs two"}]},
            {**problem, "level": "notice", "commands": [{"line": "heliofs three"}]},
        ]
        report = status.parse(json.dumps({"leader": 1, "volumes": [], "problems": problems}))
        self.assertEqual(report.suggestions, ("heliofs two", "heliofs one"))

    def test_a_cluster_without_a_leader_has_no_report(self):
        for output in ("", '{"code": 1}', '{"leader": null, "volumes": []}'):
            self.assertIsNone(status.parse(output))

    def test_a_lag_is_known_unless_the_mirror_says_otherwise(self):
        for more, lag in (({}, 0), ({"lag_known": True}, 0), ({"lag_known": False}, None)):
            row = {"volume": "vol", "lag_ms": 0, **more}
            self.assertEqual(status.parse_replication(json.dumps([row])).lag, lag)


class Advice(unittest.TestCase):
    def test_a_complete_command_runs_as_it_is_printed(self):
        advice = complete(handed_over(), "a", f"heliofs mirror rejoin {A} --of {B}")
        self.assertEqual(advice.command, f"heliofs mirror rejoin {A} --of {B} --export tail6.json")
        self.assertEqual(str(advice.step), "rejoin a")

    def test_the_operator_supplies_addresses_that_the_cluster_cannot_know(self):
        for arguments in ("", "META --of NEW-SOURCE", f"--of {C}"):
            advice = complete(handed_over(), "a", f"heliofs mirror rejoin {arguments}")
            self.assertIn("rejoin $a/vol --of $b/vol", advice.command)

    def test_only_the_last_owner_takes_over_and_only_if_there_is_no_owner(self):
        self.assertIsNone(complete(handed_over(), "a", FORCE))
        history = History().good("save-disk a alone", a=writes(OLD))
        model = history.good("roll-disk-back a", a=Visit(OLD)).model
        self.assertEqual(str(complete(model, "a", FORCE).step), "force a sure")
        self.assertIsNone(complete(model, "a", f"{FORCE} --dry-run"))

    def test_a_command_that_only_looks_is_no_repair(self):
        for line in (f"heliofs mirror status {A}", "systemctl start heliofs-meta@node", "'", ""):
            self.assertIsNone(complete(handed_over(), "a", line))

    def test_suggestions_take_turns_and_are_given_up(self):
        lines = (f"heliofs mirror reload {A}", f"heliofs mirror worker {A} --once")
        operator, seen = Operator(), Observation({"a": Visit(OLD, suggestions=lines)})
        chosen = [operator.choose(handed_over(), seen).command for _ in range(2 * ATTEMPTS)]
        self.assertEqual(chosen, [*lines] * ATTEMPTS)
        self.assertIsNone(operator.choose(handed_over(), seen))
