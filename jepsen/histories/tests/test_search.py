"""The generator, the shrinker and the text form of histories."""

import re
import unittest

from .. import shell
from ..facts import Outcome
from ..model import Model
from ..runner import drawn, replayed
from ..shrinker import shrink
from ..steps import GRAMMAR, OPTIONS, parse, show


def imagine(source, can_recover_in_place=True):
    """The steps that run if every command succeeds."""
    model, steps = Model(can_recover_in_place), []
    for step in source(model):
        assert shell.commands(model, step) or step.kind == "heal"
        model.apply(step, Outcome(True))
        steps.append(step)
        for name, site in model.sites.items():
            site.region.bucket = f"bucket-{name}" if site.exists else site.region.bucket
            if site.disk.replica and not site.disk.slow:
                site.disk.complete |= set(model.allowed[0].items())
    return steps


class Search(unittest.TestCase):
    def test_a_seed_gives_one_history_which_can_be_replayed_from_its_text(self):
        for seed in range(20):
            steps = imagine(drawn(seed, 20))
            self.assertEqual(steps, imagine(drawn(seed, 20)), seed)
            self.assertEqual(steps, imagine(replayed(parse(show(steps)))), seed)

    def test_every_kind_of_step_that_the_program_has_is_drawn(self):
        for in_place, missing in ((True, set()), (False, {"recover-in-place"})):
            kinds = {step.kind for seed in range(150) for step in imagine(drawn(seed, 20), in_place)}
            self.assertEqual(set(GRAMMAR) - kinds, missing)

    def test_most_histories_have_a_mirror_fail_over_and_end_with_healing(self):
        histories = [imagine(drawn(seed, 20)) for seed in range(100)]
        kinds = [[step.kind for step in steps] for steps in histories]
        self.assertGreater(sum(it[1] == "mirror" for it in kinds), 80)
        self.assertGreater(sum("promote" in it or "force" in it for it in kinds), 80)
        endings = [{*[k for k in it if k != "lead"][-2:]} for it in kinds]
        self.assertGreater(sum(bool(it & {"heal", "disaster"}) for it in endings), 90)
        for word in ("promote", "force", "rejoin", "retire", "roll-disk-back", *OPTIONS):
            having = [any(word in str(step).split() for step in steps) for steps in histories]
            self.assertGreater(sum(having), 15, word)

    def test_clocks_step_both_ways_and_every_node_leads_after_unequal_images(self):
        texts = [show(imagine(drawn(seed, 20))) for seed in range(100)]
        for pattern in (
            "clock . ahead",
            "clock . behind",
            r"save-disk (.) staggered.*roll-disk-back \1.*heal.*lead \1 1; lead \1 2; lead \1 3",
        ):
            self.assertGreater(sum(bool(re.search(pattern, it)) for it in texts), 5, pattern)

    def test_replicas_are_chained_broken_and_lose_their_source_after_a_compaction(self):
        texts = [show(imagine(drawn(seed, 20))) for seed in range(100)]
        for pattern in (
            r"mirror (.) [^;]*chained.*force \1",
            *(f"break-replica . {it}" for it in ("down", "full", "denied")),
            r"throttle (.).*compact.*disaster \1",
        ):
            self.assertGreater(sum(bool(re.search(pattern, it)) for it in texts), 2, pattern)

    def test_shrinking_keeps_only_what_the_failure_needs(self):
        def fails(steps):
            ran = imagine(replayed(steps))
            return ran if ran[-1].kind == "rejoin" else None

        steps = parse(
            "format fenced; write f1; mirror b replica mutual; stop b; boot b; mark m1; promote b; revoke; rejoin a"
        )
        self.assertEqual(
            show(shrink(steps, fails)), "format unfenced; mirror b shared; promote b; rejoin a"
        )

    def test_a_malformed_history_is_rejected(self):
        for text in (
            "",
            "write f1",
            "format fenced; fly",
            "format fenced; stop",
            "format fenced; stop d",
        ):
            self.assertRaises(ValueError, parse, text)
