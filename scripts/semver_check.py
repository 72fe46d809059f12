"""Compares the public Rust API of two builds, given their rustdoc JSON. scripts/semver runs this.

Three checks cover each other's gaps:

- cargo-semver-checks finds removed items, new fields and variants, lost auto traits and more. It
  does not follow re-exports into other crates, so those within the workspace are inlined first.
- It does not compare types either, so the types of functions, fields, constants and aliases are
  compared here, and so is the list of trait implementations.
- rustc compiles a `use` of every public path of the baseline against the current libraries.

None of them notices when a type of a dependency comes from a new major version of that dependency.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# The keys under which rustdoc stores the id of an item, or a list of ids.
ID_KEYS = {"id", "items", "impls", "implementations", "variants", "fields", "tuple"}

# Each inlined crate gets its own range of ids. No crate has this many items.
IDS_PER_CRATE = 10_000_000


def shifted(value: Any, offset: int, key: str = "") -> Any:
    """Returns a copy of a part of rustdoc JSON with `offset` added to every item id."""
    if isinstance(value, dict):
        return {name: shifted(inner, offset, name) for name, inner in value.items()}
    if isinstance(value, list):
        return [shifted(inner, offset, key) for inner in value]
    return value + offset if key in ID_KEYS and isinstance(value, int) else value


def kind_of(item: Json) -> tuple[str, Any]:
    """Returns an item's kind, such as `struct`, and the details of that kind."""
    ((kind, details),) = item["inner"].items()
    return kind, details


def is_api(item: Json) -> bool:
    return item["visibility"] == "public" and "doc(hidden)" not in str(item["attrs"])


class Library:
    """A crate's rustdoc JSON, including what it re-exports from other crates of its workspace."""

    def __init__(self, directory: Path, name: str) -> None:
        self.name = name
        self.workspace = {file.stem: file for file in directory.glob("*.json")}
        self.doc: Json = json.loads(self.workspace[name].read_text())
        self.index: Json = self.doc["index"]
        self.inlined: dict[str, dict[tuple[str, ...], int]] = {}
        # The walk resolves each re-export that it meets.
        self.items = dict(self.walk(self.item(self.doc["root"]), name, ()))

    def item(self, number: int) -> Json:
        found: Json = self.index[str(number)]
        return found

    def inline(self, crate: str) -> dict[tuple[str, ...], int]:
        """Adds the items of `crate` and returns their new ids by kind and path."""
        other = json.loads(self.workspace[crate].read_text())
        offset = IDS_PER_CRATE * (len(self.inlined) + 1)
        for number, external in other["external_crates"].items():
            self.doc["external_crates"][str(int(number) + offset)] = external
        for item in other["index"].values():
            item = shifted(item, offset) | {"links": {}}
            item["crate_id"] += offset if item["crate_id"] else 0
            self.index[str(item["id"])] = item
        self.item(other["root"] + offset)["inner"]["module"]["is_crate"] = False
        ids = {}
        for number, summary in other["paths"].items():
            self.doc["paths"][str(int(number) + offset)] = summary
            if summary["crate_id"]:
                summary["crate_id"] += offset
            else:
                ids[summary["kind"], *summary["path"]] = int(number) + offset
        return ids

    def resolve(self, use: Json) -> Json | None:
        """Returns what a re-export names, or None if that is defined outside the workspace."""
        if use["id"] is None:
            return None
        if str(use["id"]) not in self.index:
            summary = self.doc["paths"][str(use["id"])]
            crate = summary["path"][0]
            if crate not in self.workspace:
                return None
            if crate not in self.inlined:
                self.inlined[crate] = self.inline(crate)
            use["id"] = self.inlined[crate][summary["kind"], *summary["path"]]
        return self.item(use["id"])

    def walk(
        self, parent: Json, path: str, above: tuple[int, ...]
    ) -> Iterator[tuple[tuple[str, str], Json | None]]:
        """Yields the public items below a module, each with its path and kind."""
        if parent["id"] in above:
            return
        above = (*above, parent["id"])
        kind, details = kind_of(parent)
        for child in map(self.item, details["variants" if kind == "enum" else "items"]):
            if kind == "module" and not is_api(child):
                continue
            use = child["inner"].get("use")
            target = self.resolve(use) if use else child
            if use and use["is_glob"]:
                if target is None:
                    sys.exit(f"error: cannot list what `{use['source']}::*` exports in {path}")
                yield from self.walk(target, path, above)
                continue
            name = f"{path}::{(use or child)['name']}"
            yield (name, kind_of(target)[0] if target else "external"), target
            if target and "module" in target["inner"]:
                yield from self.walk(target, name, above)

    def comparable(self, value: Any) -> Any:
        """Removes from a type what may change without affecting its users."""
        if isinstance(value, list):
            return [self.comparable(inner) for inner in value]
        if not isinstance(value, dict):
            return value
        if "path" in value and "id" in value:
            summary = self.doc["paths"].get(str(value["id"]))
            path = summary["path"] if summary else ["", value["path"].split("::")[-1]]
            # Our own types may move between modules and crates.
            crate = "" if path[0] in self.workspace else path[0]
            # rustdoc does not expand aliases. With both parameters, this is the standard type.
            if path == ["object_store", "Result"] and value["args"]["angle_bracketed"]["args"][1:]:
                crate = "core"
            return [crate, path[-1], self.comparable(value["args"])]
        if "inputs" in value and "is_c_variadic" in value:
            value = value | {"inputs": [of_type for _name, of_type in value["inputs"]]}
        return {key: self.comparable(inner) for key, inner in value.items()}

    def types(self, item: Json, path: str) -> Iterator[tuple[str, Any]]:
        """Yields the types that an item and its members expose, each with a name."""
        kind, details = kind_of(item)
        members: list[int | None] = []
        if kind == "function":
            yield path, self.comparable([details["sig"], details["generics"]])
        elif kind == "struct_field":
            yield path, self.comparable(details)
        elif kind in ("constant", "static", "type_alias", "assoc_const", "assoc_type"):
            yield path, self.comparable(details["type"])
        elif kind in ("struct", "variant") and isinstance(details["kind"], dict):
            (shape,) = details["kind"].values()
            members = shape["fields"] if isinstance(shape, dict) else shape
        elif kind in ("enum", "trait"):
            members = details["variants" if kind == "enum" else "items"]
        for member in (self.item(number) for number in members if number is not None):
            if kind != "struct" or is_api(member):
                yield from self.types(member, f"{path}::{member['name']}")
        for block in self.impls(item):
            if block["trait"] is None:
                for member in filter(is_api, map(self.item, block["items"])):
                    yield from self.types(member, f"{path}::{member['name']}")

    def impls(self, item: Json) -> Iterator[Json]:
        """Yields the `impl` blocks that were written or derived for a struct or an enum."""
        kind, details = kind_of(item)
        for number in details["impls"] if kind in ("struct", "enum") else []:
            block = self.item(number)["inner"]["impl"]
            # rustdoc also lists `impl From<This> for That` here, but it is checked with `That`.
            owner = block["for"].get("resolved_path", {}).get("id")
            if owner != item["id"] and str(owner) in self.index:
                continue
            if not block["is_synthetic"] and block["blanket_impl"] is None:
                yield block


def changed_types(old: Library, new: Library) -> Iterator[str]:
    """Compares the items that both sides have. The other checks report those that are gone."""
    seen = set()
    public = {item["id"] for item in old.items.values() if item}
    # An item with several paths is reported under the shortest.
    for key in sorted(old.items, key=lambda key: (len(key[0]), key)):
        before, after = old.items[key], new.items.get(key)
        if before is None or after is None or before["id"] in seen:
            continue
        seen.add(before["id"])
        now = list(new.types(after, key[0]))
        names = {name for name, _ in now}
        for name, of_type in old.types(before, key[0]):
            if name in names and (name, of_type) not in now:
                yield f"type_changed: {name}"
        kept = [new.comparable([block["trait"], block["for"]]) for block in new.impls(after)]
        for block in old.impls(before):
            trait = block["trait"]
            if trait is None or (str(trait["id"]) in old.index and trait["id"] not in public):
                continue
            if old.comparable([trait, block["for"]]) not in kept:
                named = set(re.findall(r'"path": "([^"]+)"', json.dumps([trait, block["for"]])))
                yield f"trait_impl_missing: {key[0]} ({', '.join(sorted(named))})"


def failed_lints(checker: Path, old: Library, new: Library, scratch: Path) -> Iterator[str]:
    """Runs cargo-semver-checks, and yields its findings without their source locations."""
    # Under the real version numbers, 0.1 to 0.2 would permit every change.
    command = [str(checker), "semver-checks", "--release-type", "minor", "--color", "never"]
    for side, library in (("baseline", old), ("current", new)):
        file = scratch / f"{side}.json"
        file.write_text(json.dumps(library.doc))
        command += [f"--{side}-rustdoc", str(file)]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    pattern = r"^--- failure (\w+):.*?^Failed in:\n(.*?)(?:\n\n|\Z)"
    failures = re.findall(pattern, ran.stdout, re.DOTALL | re.MULTILINE)
    if bool(failures) != bool(ran.returncode):
        sys.exit(f"error: cargo-semver-checks failed on {old.name}:\n{ran.stdout}{ran.stderr}")
    for lint, lines in failures:
        for line in lines.splitlines():
            finding = re.sub(r",? (previously )?(in|at) (file )?\S+\.rs:\d+", "", line)
            yield f"{lint}: {finding.strip()}"


def unresolved_paths(paths: list[str], artifacts: Path, scratch: Path) -> Iterator[str]:
    """Compiles a `use` of each path against the libraries that `cargo check` has reported."""
    source = scratch / "paths.rs"
    source.write_text("".join(f"use {path} as _;\n" for path in paths))
    command = ["rustc", str(source), "--edition=2024", "--crate-type=lib", "--emit=metadata"]
    command += ["--error-format=json", "--cap-lints=allow", f"--out-dir={scratch}"]
    crates = {path.split("::")[0] for path in paths}
    for message in map(json.loads, artifacts.read_text().splitlines()):
        if message["reason"] != "compiler-artifact":
            continue
        # Cargo gives each crate a directory of its own.
        file = Path(message["filenames"][0])
        command.append(f"-Ldependency={file.parent}")
        if message["target"]["name"] in crates:
            command.append(f"--extern={message['target']['name']}={file}")
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    lines = {
        span["line_start"]
        for message in map(json.loads, ran.stderr.splitlines())
        if (message["code"] or {}).get("code") in ("E0432", "E0433", "E0603")
        for span in message["spans"]
        if span["is_primary"]
    }
    if ran.returncode and not lines:
        sys.exit(f"error: rustc cannot check the public paths:\n{ran.stderr}")
    for line in lines:
        path = paths[line - 1]
        yield f"{path.split('::')[0]} path_missing: {path}"


def read_accepted(file: Path) -> set[str]:
    """Reads paragraphs that each begin with a reason, in `#` lines, and then list changes."""
    accepted = set()
    for paragraph in file.read_text().split("\n\n"):
        lines = paragraph.strip().splitlines()
        if lines and not lines[0].startswith("#"):
            sys.exit(f"error: {file} gives no reason for `{lines[0]}`")
        accepted |= {line for line in lines if not line.startswith("#")}
    return accepted


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the public Rust API of two builds.")
    for flag, meaning in {
        "checker": "the cargo-semver-checks program",
        "baseline": "a directory with the rustdoc JSON of the release",
        "current": "a directory with the rustdoc JSON of the working tree",
        "artifacts": "the JSON messages of `cargo check` in the working tree",
        "accepted": "the list of accepted changes",
    }.items():
        parser.add_argument(f"--{flag}", type=Path, required=True, help=meaning)
    options = parser.parse_args()
    accepted = read_accepted(options.accepted)

    found: set[str] = set()
    paths: set[str] = set()
    with tempfile.TemporaryDirectory() as directory:
        scratch = Path(directory)
        for file in sorted(options.baseline.glob("*.json")):
            name = file.stem
            print(f"==> checking {name}", flush=True)
            if not (options.current / file.name).exists():
                found.add(f"{name} crate_missing")
                continue
            old, new = Library(options.baseline, name), Library(options.current, name)
            paths |= {path for path, _kind in old.items}
            changes = [*failed_lints(options.checker, old, new, scratch), *changed_types(old, new)]
            found |= {f"{name} {change}" for change in changes}
        if not paths:
            sys.exit(f"error: {options.baseline} describes no public items")
        found |= set(unresolved_paths(sorted(paths), options.artifacts, scratch))

    for changes_of_kind, problem, hint in (
        (found - accepted, "incompatible changes", "add a re-export or a deprecated wrapper"),
        (accepted - found, "accepted changes that no longer occur", "remove them from the list"),
    ):
        if changes_of_kind:
            print(f"error: {problem}:", *sorted(changes_of_kind), sep="\n", file=sys.stderr)
            print(f"hint: {hint}; see {options.accepted}", file=sys.stderr)
    if found != accepted:
        return 1
    print(f"{len(paths)} public paths checked; all {len(found)} incompatible changes are accepted")
    return 0


if __name__ == "__main__":
    sys.exit(main())
