"""A seed decides the faults, and no seed leaves out a fault or a database."""

import itertools
import unittest

from databases.plan import FAULTS, layout_of, rounds


def first_rounds(seed):
    return list(itertools.islice(rounds(seed, FAULTS), 3))


class Plan(unittest.TestCase):
    def test_the_seed_decides_the_faults(self):
        self.assertEqual(first_rounds(1), first_rounds(1))
        orders = {tuple(it.kind for it in first_rounds(seed)[0]) for seed in range(20)}
        self.assertGreater(len(orders), 10)

    def test_every_round_has_every_fault(self):
        for seed in range(20):
            for faults in first_rounds(seed):
                self.assertCountEqual([it.kind for it in faults], FAULTS)

    def test_the_first_round_hits_every_database(self):
        for seed in range(20):
            for fault in first_rounds(seed)[0]:
                self.assertEqual(set(fault.hosts), {"a", layout_of(seed).postgres})

    def test_four_consecutive_seeds_cover_all_layouts(self):
        self.assertEqual(len({layout_of(seed) for seed in range(7, 11)}), 4)
