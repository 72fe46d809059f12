"""The checker rejects lost, changed and invented rows, and accepts unknown outcomes."""

import unittest

from databases.checker import EVERY_ROW, Read, Write, as_prefix, digest, violations

ROWS = [(1, "one"), (2, "two")]
ACKNOWLEDGED = Write(dict(ROWS), sent=1, acknowledged=2)
UNKNOWN = Write(dict(ROWS), sent=1)


def check(write, rows, span=EVERY_ROW, began=3, ended=4):
    return violations([write], Read(span, rows, began, ended))


class Checker(unittest.TestCase):
    def rejects(self, found, text):
        self.assertEqual(len(found), 1, found)
        self.assertIn(text, found[0])

    def test_acknowledged_rows_pass_in_any_order(self):
        self.assertEqual(check(ACKNOWLEDGED, ROWS), [])
        self.assertEqual(check(ACKNOWLEDGED, ROWS[::-1]), [])

    def test_a_snapshot_must_have_a_prefix_of_the_transactions(self):
        writes = [ACKNOWLEDGED, Write({3: "three"}, sent=3, acknowledged=4)]

        def snapshot(rows):
            return violations(writes, as_prefix(writes, Read(EVERY_ROW, rows, 0, 5)))

        for rows in ([], ROWS, [*ROWS, (3, "three")]):
            self.assertEqual(snapshot(rows), [])
        self.rejects(snapshot([(3, "three")]), "acknowledged rows are missing")

    def test_a_lost_row_or_transaction_is_rejected(self):
        self.rejects(check(ACKNOWLEDGED, ROWS[:1]), "acknowledged rows are missing (1): 2")
        self.rejects(check(ACKNOWLEDGED, []), "acknowledged rows are missing (2): 1, 2")

    def test_a_query_may_miss_a_commit_that_was_acknowledged_after_it_began(self):
        self.assertEqual(check(ACKNOWLEDGED, [], began=1.5), [])
        self.assertEqual(check(ACKNOWLEDGED, ROWS, began=0), [])

    def test_a_failed_transaction_takes_effect_entirely_or_not_at_all(self):
        self.assertEqual(check(UNKNOWN, []), [])
        self.assertEqual(check(UNKNOWN, ROWS), [])
        self.rejects(check(UNKNOWN, ROWS[1:]), "partly visible (1): 1")
        self.rejects(check(ACKNOWLEDGED, ROWS[1:], began=1.5), "partly visible (1): 1")

    def test_wrong_content_is_rejected_even_without_an_acknowledgement(self):
        for write in (ACKNOWLEDGED, UNKNOWN):
            self.rejects(check(write, [(1, "one"), (2, "one")]), "wrong content (1): 2")

    def test_a_row_that_was_never_sent_is_rejected(self):
        for row in (3, -1):
            self.rejects(check(ACKNOWLEDGED, [*ROWS, (row, "three")]), "never sent")

    def test_a_row_that_was_sent_only_after_the_query_is_rejected(self):
        self.rejects(check(UNKNOWN, ROWS, began=0, ended=0.5), "never sent")

    def test_a_duplicate_is_rejected(self):
        self.rejects(check(ACKNOWLEDGED, [*ROWS, ROWS[0]]), "more than once (1): 1")

    def test_a_range_query_must_return_exactly_its_range(self):
        self.assertEqual(check(ACKNOWLEDGED, ROWS[1:], range(2, 9)), [])
        self.assertEqual(check(UNKNOWN, ROWS[1:], range(2, 9)), [])
        self.rejects(check(ACKNOWLEDGED, [], range(2, 9)), "missing (1): 2")
        self.rejects(check(ACKNOWLEDGED, ROWS, range(2, 9)), "not asked for (1): 1")

    def test_a_large_loss_is_counted_and_abridged(self):
        write = Write(dict.fromkeys(range(1000), "same"), sent=1, acknowledged=2)
        self.rejects(check(write, []), "(1000): 0, 1, 2, 3, 4, 5, 6, 7, …")

    def test_the_digest_is_that_of_postgresql(self):
        self.assertEqual(digest("abc"), "900150983cd24fb0d6963f7d28e17f72")
