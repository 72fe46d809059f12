"""Loads each page of a console in headless Chromium and prints the times. `benches/console` runs it."""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

LIMIT_MS = 1000

FLAGS = [
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--no-proxy-server",
    # Without these it contacts its maker's servers.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]

NAVIGATION = "performance.getEntriesByType('navigation')[0]"


class Chromium:
    """One tab, driven over the pipe of the DevTools protocol, which uses descriptors 3 and 4."""

    def __init__(self, profile: str) -> None:
        flags = [*FLAGS, f"--user-data-dir={profile}", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        script = 'exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1'
        self.process = subprocess.Popen(
            ["sh", "-c", script, "sh", *flags], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        self.received = b""
        self.last_id = 0
        self.tab: dict[str, str] = {}
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self.tab = self.call("Target.attachToTarget", targetId=target, flatten=True)

    def call(self, method: str, **params: object) -> Any:
        """Returns the result, or an empty one if the call failed, as it may while a page loads."""
        assert self.process.stdin and self.process.stdout
        self.last_id += 1
        request = {"id": self.last_id, "method": method, "params": params, **self.tab}
        self.process.stdin.write(json.dumps(request).encode() + b"\0")
        self.process.stdin.flush()
        while True:
            while b"\0" not in self.received:
                more = os.read(self.process.stdout.fileno(), 1 << 20)
                if not more:
                    sys.exit("error: Chromium has ended or is missing: run scripts/setup browser")
                self.received += more
            text, self.received = self.received.split(b"\0", 1)
            message = json.loads(text)
            if message.get("id") == self.last_id:
                return message.get("result", {})

    def evaluate(self, script: str) -> Any:
        result = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        return result.get("result", {}).get("value")

    def until(self, condition: str) -> None:
        deadline = time.monotonic() + 120
        while not self.evaluate(f"{NAVIGATION}.loadEventEnd > 0 && Boolean({condition})"):
            if time.monotonic() > deadline:
                sys.exit(f"error: {condition} stays false at:\n{self.evaluate('document.body.innerText')}")
            time.sleep(0.05)

    def open(self, url: str) -> None:
        self.evaluate("window.isOld = true")
        self.call("Page.navigate", url=url)
        self.until("!window.isOld")

    def close(self) -> None:
        self.process.communicate()


def measure(browser: Chromium, options: argparse.Namespace) -> float:
    """Prints a table, and returns the slowest load in milliseconds."""
    browser.open(f"{options.url}/clients")
    token = json.dumps(Path(options.token_file).read_text().strip())
    browser.evaluate(f"document.querySelector('#token-0').value = {token}; document.querySelector('button').click()")
    browser.until(f"document.querySelector('h2').textContent.startsWith('{options.sessions:,} client')")
    client = browser.evaluate("document.querySelector('td a').pathname")
    pages = {
        "/": f"of {options.volumes:,} mirror",
        "/mirrors": f"volume-{options.volumes}",
        "/mirrors/mirror/volume-1": "Applied position",
        "/volumes": f"volume-{options.volumes}",
        "/volumes/source/volume-1": "Usage by directory",
        "/clients": f"{options.sessions:,} client",
        client: "Open files and locks",
    }
    print("| Page | Size | Response, median | Load, median | Load, slowest |\n|---|---|---|---|---|")
    slowest = 0.0
    for path, expected in pages.items():
        timings = []
        for _ in range(options.rounds):
            browser.open(options.url + path)
            timings.append(browser.evaluate(f"{NAVIGATION}.toJSON()"))
            if timings[-1]["responseStatus"] != 200 or expected not in browser.evaluate("document.body.textContent"):
                sys.exit(f"error: {path} does not show `{expected}`")
        loads = [timing["loadEventEnd"] for timing in timings]
        response = statistics.median(timing["responseEnd"] for timing in timings)
        size = timings[-1]["decodedBodySize"] / 1024
        name = "/clients/…" if path == client else path
        print(f"| {name} | {size:.0f} KiB | {response:.0f} ms | {statistics.median(loads):.0f} ms | {max(loads):.0f} ms |")
        slowest = max(slowest, *loads)
    return slowest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("token_file")
    for name in ["--volumes", "--sessions", "--rounds"]:
        parser.add_argument(name, type=int, required=True)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        browser = Chromium(profile)
        try:
            slowest = measure(browser, options)
        finally:
            browser.close()
    if slowest > LIMIT_MS:
        sys.exit(f"error: a page took {slowest:.0f} ms, and the limit is {LIMIT_MS} ms")


if __name__ == "__main__":
    main()
