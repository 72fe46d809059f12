"""The tree of directories that the names of a scene form."""

from state import NOTHING, ROOT, Scene


def path(scene: Scene, names: tuple[int, ...], directory: int) -> list[int]:
    """A directory and its ancestors, upwards. It ends before the root if one has no name, or in a circle."""
    found = [directory]
    while found[-1] in names and (parent := scene.homes[names.index(found[-1])]) not in found:
        found.append(parent)
    return found


def is_reachable(scene: Scene, names: tuple[int, ...], directory: int) -> bool:
    return path(scene, names, directory)[-1] == ROOT


def cut_off(scene: Scene, names: tuple[int, ...]) -> str:
    """A name that no path from the root leads to, if any."""
    for name, home, inode in zip(scene.names, scene.homes, names):
        if inode != NOTHING and not is_reachable(scene, names, home):
            return name
    return ""
