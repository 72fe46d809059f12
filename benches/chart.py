"""Prints the README's chart as SVG, from an OUT file of the group `programs`."""

import argparse
import json
import statistics
from collections import defaultdict
from html import escape
from pathlib import Path

# The legend and the colour of each system.
SERIES = {
    "heliofs": ("heliofs, default options", "#0969da"),
    "juicefs": ("JuiceFS, default options", "#57606a"),
    "deferred": ("heliofs with --deferred", "#80ccff"),
    "tuned": ("JuiceFS with --writeback and 60 s caches", "#afb8c1"),
}
WIDTH, LEFT, TOP, ROW, BAR, LONGEST = 800, 270, 84, 52, 11, 470
MEAN = "Geometric mean"


def medians(path: Path, system: str) -> dict[str, float]:
    rounds: dict[str, list[float]] = defaultdict(list)
    for trial in json.loads(path.read_text())["trials"]:
        if (trial["group"], trial["system"]) == ("programs", system):
            for label, sample in trial["samples"].items():
                rounds[label].append(sample["seconds"])
    if not rounds:
        raise SystemExit(f"{path} has no trial of the group programs on {system}")
    seconds = {label: statistics.median(values) for label, values in rounds.items()}
    return {**seconds, MEAN: statistics.geometric_mean(seconds.values())}


def text(x: float, y: int, content: str, attributes: str = "") -> None:
    print(f'<text x="{x:.0f}" y="{y}"{attributes}>{escape(content)}</text>')


def bar(x: int, y: int, width: float, colour: str, caption: str) -> None:
    print(f'<rect x="{x}" y="{y}" width="{width:.1f}" height="{BAR}" fill="{colour}"/>')
    text(x + width + 5, y + BAR - 2, caption, ' font-size="11"')


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="a file that `make bench OUT=FILE` has written")
    path = parser.parse_args().out
    times = {system: medians(path, system) for system in SERIES}
    scale = LONGEST / max(max(seconds.values()) for seconds in times.values())
    height = TOP + ROW * len(times["heliofs"]) + 8
    print(
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        f'viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="13" fill="#1f2328">'
    )
    # The background keeps the text readable on a dark page.
    print(f'<rect width="{WIDTH}" height="{height}" fill="#fff"/>')
    text(LEFT, 26, "Elapsed time in seconds (shorter is better)", ' font-weight="bold"')
    for index, (legend, colour) in enumerate(SERIES.values()):
        bar(LEFT + 180 * (index % 2), 38 + 18 * (index // 2), BAR, colour, legend)
    for row, label in enumerate(times["heliofs"]):
        y = TOP + ROW * row
        weight = ' font-weight="bold"' if label == MEAN else ""
        text(LEFT - 10, y + 2 * BAR + 4, label, f' text-anchor="end"{weight}')
        for index, (system, (_, colour)) in enumerate(SERIES.items()):
            seconds = times[system][label]
            bar(LEFT, y + BAR * index, seconds * scale, colour, f"{seconds:.2f}")
    print("</svg>")


if __name__ == "__main__":
    main()
