#!/usr/bin/env python3
"""Checks that the modules of heliofs-vfs keep to the layers that ARCHITECTURE.md lists.

usage: scripts/layers.py [ARCHITECTURE.md SOURCE_DIRECTORY]
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path

Module = tuple[str, ...]

ROOT = Path(__file__).resolve().parent.parent
DEFERRAL = "deferral"
# These only re-export items, or exist only for tests.
EXEMPT = {"lib", "compat", "fixtures"}


def read_layers(page: str) -> dict[Module, int]:
    """The layer of each module that the numbered list in the section on layers names."""
    section = page.split("## The client's layers\n")[1].split("\n## ")[0]
    return {
        tuple(name.split("/")): int(number)
        for number, text in re.findall(r"^(\d+)\. (.*)", section, re.MULTILINE)
        for name in re.findall(r"`([a-z_/]+)`", text)
    }


def layer_of(module: Module, layers: dict[Module, int]) -> int | None:
    """The layer of the module or of its nearest ancestor that has one."""
    ancestors = (module[:length] for length in range(len(module), 0, -1))
    return next((layers[it] for it in ancestors if it in layers), None)


def product_code(source: str) -> str:
    """The source without its comments and its module of tests."""
    return re.sub(r"//.*", "", re.split(r"^#\[cfg\(test\)\]\nmod \w+ \{", source, flags=re.MULTILINE)[0])


def used_paths(module: Module, code: str) -> Iterator[Module]:
    """The paths in the code that start with `crate` or `super`, from the root of the crate."""
    for start, rest, group in re.findall(r"\b(crate::|(?:super::)+)((?:\w+::)*\w*)(\{[^;]*)?", code):
        base = () if start == "crate::" else module[: -start.count("super")]
        path = (*base, *filter(None, rest.split("::")))
        members = re.findall(r"[{,]\s*([\w:]+)", group) if rest.endswith("::") or not rest else []
        if not members:
            yield path
        for member in members:
            yield (*path, *(it for it in member.split("::") if it not in ("", "self")))


def problems(module: Module, code: str, layers: dict[Module, int]) -> Iterator[str]:
    own = layer_of(module, layers)
    if own is None:
        yield "is in no layer"
        return
    is_outside = module[0] != DEFERRAL
    if is_outside and re.search(r"\bcoherence\s*\.ahead\b", code):
        yield "uses `Coherence::ahead`, which belongs to the deferral layer"
    for path in used_paths(module, code):
        name = "::".join(path)
        if path[0] in EXEMPT:
            continue
        if is_outside and path[0] == DEFERRAL:
            if len(path) > 1 and path[1].islower():
                yield f"uses `{name}`; call that layer only through the items of deferral.rs"
        elif (used := layer_of(path, layers)) is None:
            yield f"uses `{name}`, which is in no layer; name the module that defines it"
        elif used > own:
            yield f"is in layer {own}, but uses `{name}` from layer {used}"


def main() -> int:
    page, source = map(Path, sys.argv[1:] or (ROOT / "ARCHITECTURE.md", ROOT / "fuse-client/vfs/src"))
    layers = read_layers(page.read_text())
    found = []
    for file in sorted(source.rglob("*.rs")):
        module = file.relative_to(source).with_suffix("").parts
        if module[0] not in EXEMPT and not any(it.endswith("tests") for it in module):
            found += [f"{file} {it}" for it in problems(module, product_code(file.read_text()), layers)]
    if found:
        print(*found, f"{page} describes the layers.", sep="\n", file=sys.stderr)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
