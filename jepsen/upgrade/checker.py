"""Decides from the evidence of a run whether the upgrade kept its promises. It does no I/O."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

REGIONS = ("source", "mirror")


class Read(NamedTuple):
    mount: str
    name: str
    digest: str


class Process(NamedTuple):
    name: str
    # The release that the cluster reports for it, or None if it reports none.
    release: str | None
    runs_new_file: bool


@dataclass
class Evidence:
    failed_calls: list[str] = field(default_factory=list)
    # The digest of each file whose writer has seen every call succeed.
    acknowledged: dict[str, str] = field(default_factory=dict)
    reads: list[Read] = field(default_factory=list)
    # The digests of all files after the upgrade, by region and then by mount.
    trees: dict[str, dict[str, dict[str, str]]] = field(default_factory=dict)
    # Whether another mount got a lock, for each attempt while it was held and after its release.
    granted_while_held: list[bool] = field(default_factory=list)
    granted_after_release: list[bool] = field(default_factory=list)
    processes: list[Process] = field(default_factory=list)
    # Each region's feature version before and after the upgrade, and that of a new volume.
    features_before: dict[str, int] = field(default_factory=dict)
    features_after: dict[str, int] = field(default_factory=dict)
    newest_features: int = 0


def violations(evidence: Evidence, release: str) -> list[str]:
    """Missing evidence counts as a violation, so that an idle load cannot pass."""
    failed = [f"a call failed: {it}" for it in evidence.failed_calls]
    return [*failed, *of_data(evidence), *of_locks(evidence), *of_versions(evidence, release)]


def of_data(evidence: Evidence) -> Iterator[str]:
    acknowledged = evidence.acknowledged
    if not acknowledged or not evidence.reads:
        yield "the load has not written and read any file"
    for read in dict.fromkeys(evidence.reads):
        if read.digest != acknowledged.get(read.name):
            yield f"{read.mount} read wrong data from {read.name}"
    for region in REGIONS:
        if not evidence.trees.get(region):
            yield f"the files of the {region} were not read after the upgrade"
        for mount, tree in evidence.trees.get(region, {}).items():
            for name in sorted(acknowledged.keys() | tree.keys()):
                if name not in tree:
                    yield f"{mount} lacks {name}"
                elif name not in acknowledged:
                    yield f"{mount} has {name}, which should not exist"
                elif tree[name] != acknowledged[name]:
                    yield f"{mount} has wrong data in {name}"


def of_locks(evidence: Evidence) -> Iterator[str]:
    if not evidence.granted_while_held:
        yield "no other mount tried to take the locks"
    if any(evidence.granted_while_held):
        yield "another mount got a lock that was held"
    if not evidence.granted_after_release or not all(evidence.granted_after_release):
        yield "another mount did not get a lock that was released"


def of_versions(evidence: Evidence, release: str) -> Iterator[str]:
    if not evidence.processes:
        yield "no process was examined"
    for process in evidence.processes:
        if not process.runs_new_file:
            yield f"{process.name} does not run the new program"
        if process.release != release:
            yield f"{process.name} reports the release {process.release} instead of {release}"
    for region in REGIONS:
        before, after = evidence.features_before.get(region), evidence.features_after.get(region)
        if before is None or after is None or not before < after == evidence.newest_features:
            yield (
                f"the feature version of the {region} went from {before} to {after}, "
                f"but it must rise to {evidence.newest_features}"
            )
