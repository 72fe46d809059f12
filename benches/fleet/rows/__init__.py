"""The rows, in the order in which they run."""

from ..report import Row
from . import cache, churn, join, maintenance, quota, sizing, traffic

# The rows before `files` need no large volume, and those after `join` add its followers.
# Compaction is measured before clients leave sparse segments.
# The removal is last, because it may still be running when its row gives up.
ROWS = {
    "clients": Row(sizing.clients, "Cost of an idle client", "None"),
    "memory": Row(sizing.memory, "Leader memory, 1,000 clients that cache 500,000 files", "1 GiB"),
    "publish": Row(
        traffic.publish,
        "Leader traffic for each file when all clients publish into one directory",
        "Does not grow with the clients",
    ),
    "quota": Row(quota.run, "Usable share of a quota beside many loggers", "95% with 1,000"),
    "rmr-single": Row(
        maintenance.rmr_single,
        "`rmr` on a single node, which shares the cores with no other",
        "20,000 files/s",
        needs_clients=False,
    ),
    "files": Row(sizing.files, "Cost of a file", "None", needs_clients=False),
    "join": Row(
        join.run,
        "An empty node joins, and is killed during the transfer",
        "The transfer resumes",
        needs_clients=False,
    ),
    "compact": Row(
        maintenance.compact,
        "Compacting one segment",
        "The same cost at 0.1M and 20M files",
        needs_clients=False,
    ),
    "fsck": Row(
        maintenance.fsck,
        "`fsck --level meta`",
        "20M files in 5 minutes and 1 GiB",
        needs_clients=False,
    ),
    "opens": Row(traffic.opens, "Leader traffic for a shuffled open", "Under 1 KB at 20M files"),
    "cache": Row(cache.run, "Bytes read again after a leader change or another host's scan", "0"),
    "churn": Row(
        churn.run,
        "1,000 clients, a death every 5 s, a leader change every 20 s",
        "No error; unrelated locks, renames and snapshots within 2 s, apart from the election",
    ),
    "rmr": Row(
        maintenance.rmr, "`rmr`, until the inodes are freed", "20,000 files/s", needs_clients=False
    ),
}
