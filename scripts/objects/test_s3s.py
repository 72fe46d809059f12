"""The cases of s3s-e2e, which uses Amazon's SDK for Rust, one by one."""

import re
import subprocess

import pytest

LISTED = subprocess.run(["s3s-e2e", "--list"], capture_output=True, text=True, check=True).stdout
CASES = re.findall(r"^\w+/\w+/\w+$", LISTED, re.MULTILINE)
assert CASES, LISTED


@pytest.mark.parametrize("case", CASES)
def test(case):
    subprocess.run(["s3s-e2e", "--filter", f"^{case}$"], check=True)
