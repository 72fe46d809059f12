"""Random calls give the same results and the same tree as on fsspec's local file system.

SEEDS=N tries more of them. The guide lists the intended differences, which are avoided here.
"""

import os
import random
from contextlib import suppress

import pytest
from cluster import heliofs, wait_until
from fsspec.implementations.local import LocalFileSystem

NAMES = ["a", "b.csv", "d", "e", "team"]
PATTERNS = ["*", "*.csv", "?", "[ad]*", "**", "**/*.csv", "*/*", "*/"]
CALLS = 300


class Calls:
    """Each method returns a function that makes one call on a file system, below a root."""

    def __init__(self, seed, local_root):
        self.random, self.local_root = random.Random(seed), local_root

    def path(self, slash=True):
        names = self.random.choices(NAMES, k=self.random.choice([1, 1, 2, 2, 3]))
        return "/" + "/".join(names) + "/" * (slash and self.random.random() < 0.15)

    def top(self):
        return self.random.choice(["", self.path(slash=False)])

    def pattern(self):
        return f"{self.top()}/{self.random.choice(PATTERNS)}"

    def depth(self):
        return self.random.choice([None, None, 1, 2])

    def write(self):
        path, mode = self.path(), self.random.choice(["wb", "wb", "ab", "xb"])
        data = self.random.randbytes(self.random.choice([0, 9, 9, 5000, 300_000]))

        def call(fs, root):
            with fs.open(root + path, mode) as file:
                return file.write(data)

        if mode == "xb" and os.path.islink(self.local_root + path.rstrip("/")):
            return None
        return call

    def simple(self):
        method, arguments = self.random.choice(
            [
                *[
                    (it, {})
                    for it in ["exists", "isdir", "isfile", "islink", "cat_file", "head", "tail"]
                ],
                *[(it, {}) for it in ["mkdir", "makedirs", "rmdir", "rm_file", "rm", "touch"]],
                ("mkdir", {"create_parents": False}),
                ("makedirs", {"exist_ok": True}),
                ("touch", {"truncate": False}),
                ("rm", {"recursive": True}),
                ("pipe", {"value": b"piped"}),
                ("cat_file", {"start": 2, "end": 7}),
                ("cat_file", {"start": -3}),
            ]
        )
        path = self.path()
        return lambda fs, root: getattr(fs, method)(root + path, **arguments)

    def symlink(self):
        path, target = self.path(), self.random.choice(NAMES + ["../d", "d/a"])

        def call(fs, root):
            if isinstance(fs, LocalFileSystem):
                return os.symlink(target, (root + path).rstrip("/"))
            return fs.symlink(target, root + path)

        # The parent of the local root is not that of a volume's root.
        parent = os.path.realpath(os.path.dirname(self.local_root + path.rstrip("/")))
        return None if target == "../d" and parent == self.local_root else call

    def info(self):
        path = self.path()
        return lambda fs, root: describe(fs.info(root + path))

    def ls(self):
        path = self.top()
        return lambda fs, root: (
            sorted(fs.ls(root + path)),
            sorted(describe(it) for it in fs.ls(root + path, detail=True)),
        )

    def walk(self):
        path, options = (
            self.top(),
            {"maxdepth": self.depth(), "topdown": self.random.random() < 0.5},
        )
        return lambda fs, root: sorted(
            (top, sorted(directories), sorted(files))
            for top, directories, files in fs.walk(root + path, **options)
        )

    def find(self):
        path, depth, withdirs = self.top(), self.depth(), self.random.random() < 0.5
        return lambda fs, root: fs.find(root + path, depth, withdirs)

    def glob(self):
        pattern, depth = self.pattern(), self.depth()
        return lambda fs, root: fs.glob(root + pattern, depth)

    def rm_pattern(self):
        pattern = f"{self.top()}/{self.random.choice(PATTERNS[:4])}"

        def call(fs, root):
            # The local file system does not expand patterns in `rm`.
            if isinstance(fs, LocalFileSystem):
                return fs.rm(fs.expand_path(root + pattern), recursive=True)
            return fs.rm(root + pattern, recursive=True)

        return call if self.random.random() < 0.3 else None

    def copy(self):
        source, target = self.random.choice([self.path, self.pattern])(), self.path()
        options = {"recursive": self.random.random() < 0.6, "maxdepth": self.depth()}
        return lambda fs, root: fs.copy(root + source, root + target, **options)

    def mv(self):
        source, target = self.path(), self.path()
        old, new = (self.local_root + it.rstrip("/") for it in (source, target))
        if os.path.isdir(new) and os.path.lexists(f"{new}/{os.path.basename(old)}"):
            return None
        if target.endswith("/") and not os.path.isdir(old):
            return None
        return lambda fs, root: fs.mv(root + source, root + target, recursive=True)

    def next(self):
        kinds = [self.write] * 4 + [self.simple] * 6 + [self.mv] * 3 + [self.copy] * 2
        kinds += [self.symlink, self.info, self.ls, self.walk, self.find, self.glob]
        kind = self.random.choice([*kinds, self.rm_pattern])
        return kind() or self.next()


def describe(info):
    kind = "link" if info["islink"] else info["type"]
    return info["name"], kind, kind == "file" and info["size"], info.get("destination")


def outcome(call, fs, root):
    try:
        return repr(call(fs, root)).replace(root, "")
    except (OSError, ValueError) as error:
        return error


def tree(fs, root):
    found = fs.find(root, withdirs=True, detail=True, follow_links=False)
    return {
        name.removeprefix(root): info.get("destination")
        or (fs.cat_file(name) if info["type"] == "file" else None)
        for name, info in found.items()
    }


@pytest.mark.parametrize("seed", range(int(os.environ.get("SEEDS", "4"))))
def test_random_calls_match_the_local_file_system(fs, cluster, tmp_path, seed):
    root = cluster.format(f"random-{seed}", "--trash-days", "1")
    local, local_root = LocalFileSystem(auto_mkdir=True), str(tmp_path.resolve() / "root")
    fs.mkdir(f"{root}/team")
    local.mkdir(f"{local_root}/team")
    heliofs("quota", "set", f"helio://{root}", "--path", "/team", "--capacity", "1G")
    wait_until(lambda: "ready" in heliofs("quota", "list", f"helio://{root}"))
    calls = Calls(seed, local_root)
    for number in range(CALLS):
        call = calls.next()
        expected, found = outcome(call, local, local_root), outcome(call, fs, root)
        arguments = [it.cell_contents for it in call.__closure__]
        what = f"call {number}: {call.__qualname__} {arguments!r:.300}: {expected!r} {found!r}"
        if isinstance(expected, Exception):
            assert isinstance(found, Exception), what
            # Either may have created the parents of a target before it failed.
            for name, content in (tree(fs, root) | tree(local, local_root)).items():
                with suppress(OSError):
                    if content is None:
                        local.makedirs(local_root + name, exist_ok=True)
                        fs.makedirs(root + name, exist_ok=True)
        else:
            assert found == expected, what
        assert tree(fs, root) == tree(local, local_root), what
    fs.disconnect()
    heliofs("fsck", f"helio://{root}")
