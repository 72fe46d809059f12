"""Prints what a row is doing."""

import time


def phase(name: str) -> None:
    """The time is in UTC, like that in the logs of the nodes and clients."""
    print(f"    {time.strftime('%H:%M:%S', time.gmtime())} {name}", flush=True)
