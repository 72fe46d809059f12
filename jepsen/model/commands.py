"""The commands: what each one names, builds on and changes."""

from dataclasses import dataclass, replace

from state import NOTHING, UNBORN, Change, Rules, Scene, entry, is_empty
from tree import is_reachable, path


def plan(
    rules: Rules,
    scene: Scene,
    names: tuple[int, ...],
    versions: tuple[int, ...],
    pending: frozenset[int],
    mount: int,
    version: int,
) -> list[Change]:
    """The changes that programs can make if names and versions are these. `pending`: parts that the outbox changes."""
    changes = []
    for action in scene.menu:
        verb, *where = action.split()
        slots = [scene.names.index(name) for name in where]
        if not all(is_reachable(scene, names, scene.homes[slot]) for slot in slots):
            continue
        file = names[slots[0]]
        if verb != "create" and (file == NOTHING or versions[file] < 0):
            continue
        command = Command(rules, scene, names, versions, mount, version, action)
        if change := getattr(command, verb)(*slots):
            changes.append(entry(command.with_attributes(change, pending)))
    return changes


@dataclass(frozen=True)
class Command:
    """One action of a menu. Each verb is a method: it takes names, and returns nothing if the call would fail."""

    rules: Rules
    scene: Scene
    names: tuple[int, ...]
    versions: tuple[int, ...]
    mount: int
    version: int
    text: str

    # ---- Content and attributes

    def write(self, name: int) -> Change:
        file = self.names[name]
        return self.change([file], [file])

    def chmod(self, name: int) -> Change:
        """Stands for chown and extended attributes, too."""
        part = self.scene.attributes(self.names[name])
        change = self.change([part], [part])
        return replace(change, unchecked=frozenset({part})) if self.rules.attributes == "none" else change

    def touch(self, name: int) -> Change:
        """Sets the modification time, which tells of the content that the program knows."""
        file = self.names[name]
        if self.rules.mtime_is_content:
            return replace(self.change([file], [file]), version=self.version + is_empty(self.versions[file]))
        part = self.scene.attributes(file)
        return replace(self.change([file, part], [part]), unchecked=frozenset({file}))

    def with_attributes(self, change: Change, pending: frozenset[int]) -> Change:
        """Adds the attributes that a change builds on without changing them."""
        if not self.scene.has_attributes:
            return change
        for part in sorted({self.scene.attributes(inode) for inode in change.needs} - set(dict(change.over))):
            if part in pending or self.rules.attributes == "shared":
                change = replace(change, over=(*change.over, (part, self.versions[part])))
                if not self.rules.follows_attributes:
                    change = replace(change, unchecked=change.unchecked | {part})
        return change

    # ---- Names

    def create(self, name: int) -> Change | None:
        new, home = self.scene.first_new + self.mount, self.scene.homes[name]
        if self.names[name] != NOTHING or self.versions[new] != UNBORN:
            return None
        return replace(self.change([home], [home, new], (name, new)), version=self.version + 1, creates=new)

    def unlink(self, name: int) -> Change:
        home = self.scene.homes[name]
        return self.change([home, *self.files(name)], [home], (name, NOTHING))

    def discard(self, name: int, copy: int) -> Change | None:
        """Unlinks a file once its copy is written, as mv does between quotas."""
        file = self.names[copy]
        is_written = file != NOTHING and self.versions[file] >= 0 and not is_empty(self.versions[file])
        return self.unlink(name) if is_written else None

    def link(self, old: int, new: int) -> Change | None:
        if self.names[new] != NOTHING:
            return None
        home = self.scene.homes[new]
        return self.change([home, *self.files(old)], [home], (new, self.names[old]))

    def rename(self, old: int, new: int) -> Change | None:
        file = self.names[old]
        if self.names[new] == file:
            return None
        if self.scene.keeps == new and is_empty(self.versions[file]):
            return None  # Programs write a file first, and a mount refuses the rename if the write was refused.
        homes = [self.scene.homes[old], self.scene.homes[new]]
        return self.change([*homes, *self.files(old, new)], homes, (old, NOTHING), (new, file))

    def move(self, old: int, new: int) -> Change | None:
        """Renames a directory into another parent."""
        moved, homes = self.names[old], [self.scene.homes[old], self.scene.homes[new]]
        source, target = (path(self.scene, self.names, home) for home in homes)
        if self.names[new] != NOTHING or moved in target:
            return None
        parts = source + target if self.rules.moves == "ancestors" else homes
        change = self.change([*parts, moved], homes, (old, NOTHING), (new, moved))
        return replace(change, deferrable=self.rules.moves != "sent")

    def rmdir(self, name: int) -> Change | None:
        directory, parent = self.names[name], self.scene.homes[name]
        if any(home == directory and inode != NOTHING for home, inode in zip(self.scene.homes, self.names)):
            return None
        changes = [parent, directory] if self.rules.removal_is_change else [parent]
        return self.change([parent, directory], changes, (name, NOTHING))

    # ---- Helpers

    def files(self, *names: int) -> list[int]:
        """The files that a name change names."""
        return [self.names[name] for name in names if self.names[name] != NOTHING and self.rules.names_file]

    def change(self, parts: list[int], changes: list[int], *names: tuple[int, int]) -> Change:
        """A change that builds on `parts`, gives `changes` a new version, and sets `names`."""
        over = tuple({part: self.versions[part] for part in parts}.items())
        needs = frozenset(self.scene.inode(part) for part in parts)
        return Change(self.text, self.version, needs, over, tuple(dict.fromkeys(changes)), names)
