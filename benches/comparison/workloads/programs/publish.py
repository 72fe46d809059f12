"""Publishes results by writing each to a temporary file and renaming it.

Usage: publish.py COUNT DIRECTORY
"""

import os
import random
import sys
import tempfile

SIZE = 10000


def content(name: str) -> bytes:
    return random.Random(name).randbytes(SIZE)


if __name__ == "__main__":
    for _ in range(int(sys.argv[1])):
        with tempfile.NamedTemporaryFile(dir=sys.argv[2], delete=False) as file:
            file.write(content(os.path.basename(file.name)))
        os.rename(file.name, f"{file.name}.done")
