"""The error that ends a run with a message instead of a traceback."""


class Failure(Exception):
    """A bad setting, a program that failed, or data that was read back wrong."""
