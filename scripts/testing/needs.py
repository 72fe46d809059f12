"""Prints a line for each selected test: its name, a tab, and the reason of its `#[ignore]`, if any.

Usage: cargo nextest list --message-format json … | needs.py
"""

import json
import re
import subprocess
import sys


def reasons(program: str, ignored: list[str]) -> dict[str, str]:
    """No listing has the reasons, but a test program prints them instead of running such tests."""
    if not ignored:
        return {}
    output = subprocess.check_output([program, "--color=never", "--exact", *ignored], text=True)
    found = dict(re.findall(r"^test (\S+) .*?\.\.\. ignored, (.*)$", output, re.MULTILINE))
    if unexplained := sorted(set(ignored) - set(found)):
        sys.exit(f'error: mark {", ".join(unexplained)} with #[ignore = "needs …"]')
    return found


if __name__ == "__main__":
    for suite in json.load(sys.stdin)["rust-suites"].values():
        tests = suite["testcases"]
        selected = [name for name in tests if tests[name]["filter-match"]["status"] == "matches"]
        needs = reasons(suite["binary-path"], [name for name in selected if tests[name]["ignored"]])
        for name in selected:
            print(name, needs.get(name, ""), sep="\t")
