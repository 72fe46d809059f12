"""Names, errors, settings and mirrors."""

import errno
import os
import subprocess
from contextlib import closing

import pytest
from cluster import Cluster, heliofs, wait_until

from heliofs import HelioFileSystem


def test_errors_are_the_usual_subclasses_of_oserror(fs, root):
    fs.pipe(f"{root}/a", b"a")
    for number, call, path in [
        (errno.ENOENT, fs.open, f"{root}/missing"),
        (errno.EISDIR, fs.cat, root),
        (errno.EISDIR, fs.rm, root),
        (errno.ENOTDIR, fs.touch, f"{root}/a/b"),
        (errno.EEXIST, fs.mkdir, root),
        (errno.ENOTEMPTY, fs.rmdir, root),
        (errno.EINVAL, fs.touch, f"{root}/a\0"),
        (errno.EINVAL, fs.ls, "helio://localhost"),
        (errno.EROFS, HelioFileSystem(read_only=True).touch, f"{root}/b"),
    ]:
        with pytest.raises(type(OSError(number, ""))) as caught:
            call(path)
        assert caught.value.errno == number
    assert fs.cat([f"{root}/a", f"{root}/b"], on_error="omit") == {f"{root}/a": b"a"}
    with pytest.raises(TypeError, match="tls_ca"):
        HelioFileSystem(tlsca="ca.pem")


@pytest.mark.parametrize("options", [{"token": "wrong" * 8}, {"token_file": "/nonexistent"}])
@pytest.mark.parametrize("method", ["exists", "isfile", "isdir", "find", "glob"])
def test_a_failure_does_not_look_like_a_missing_file(root, options, method):
    with pytest.raises(OSError) as caught:
        getattr(HelioFileSystem(**options), method)(f"{root}/*")
    assert not isinstance(caught.value, FileNotFoundError)


def test_mv_renames_and_rm_follows_no_link(fs, root):
    fs.pipe({f"{root}/a/x[1]": b"literal", f"{root}/a/x1": b"x", f"{root}/a/\udcff": b""})
    inode = fs.info(f"{root}/a")["ino"]
    fs.mv(f"{root}/a", f"{root}/b", recursive=True)
    assert fs.info(f"{root}/b")["ino"] == inode
    fs.rm(f"{root}/b/x[1]")
    fs.mv(f"{root}/b/*", f"{root}/c")
    for name, target in {"directory": "../c", "file": "../c/x1", "loop": "loop"}.items():
        fs.symlink(target, f"{root}/b/{name}")
    assert [it["type"] for it in fs.ls(f"{root}/b", detail=True)] == ["link", "file", "link"]
    fs.rm(f"{root}/b/directory/", recursive=True)
    fs.rm(f"{root}/b", recursive=True)
    fs.touch(f"{root}/c/x1", truncate=False)
    assert fs.cat(root, recursive=True) == {f"{root}/c/x1": b"x", f"{root}/c/\udcff": b""}


def test_a_saved_name_supplies_the_address_the_token_and_the_ca(fs, volume, monkeypatch):
    fs.pipe(f"{volume}/saved", b"a")
    heliofs("auth", "short", "--meta", f"helio://{volume}")
    monkeypatch.delenv("HELIOFS_TOKEN_FILE")
    monkeypatch.delenv("HELIOFS_TLS_CA")
    assert fs.cat("helio://@short/saved") == b"a"
    with pytest.raises(OSError, match="heliofs auth"):
        fs.ls("helio://@unknown")


def test_a_file_is_copied_into_an_encrypted_volume(cluster, root, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("HELIOFS_PASSPHRASE", "correct horse")
        secret = cluster.format("secret", "--encrypt")
    fs = HelioFileSystem(passphrase="correct horse")
    fs.pipe(f"{root}/a", b"a")
    fs.copy(f"{root}/a", f"{secret}/a")
    assert fs.cat(f"{secret}/a") == b"a"
    files = {f"{secret}/{count}": b"confidential" * count for count in (1, 1000, 20_000)}
    fs.pipe(files)
    fs.disconnect()
    assert fs.cat(list(files)) == files
    search = ["grep", "-rsl", "confidential", cluster.directory]
    assert not subprocess.run(search, capture_output=True, check=False).stdout
    with pytest.raises(PermissionError):
        HelioFileSystem(passphrase="wrong").ls(secret)


def test_a_mirror_shows_what_a_consistency_token_covers(fs, cluster, volume, tmp_path):
    token_file = os.environ["HELIOFS_TOKEN_FILE"]
    flags = (
        f"--mirror-of={cluster.url}",
        f"--mirror-token-file={token_file}",
        "--mirror-volume=data",
    )
    with closing(Cluster(tmp_path, 1, *flags)) as mirror:
        mirror.form()
        copy = f"{mirror.url}/data"
        wait_until(lambda: heliofs("mirror", "wait", copy, fs.consistency_token(volume)))
        for number in range(20):
            data = bytes(number)
            assert not fs.exists(f"{copy}/new-{number}")
            fs.pipe({f"{volume}/new-{number}": data, f"{volume}/latest": data})
            fs.wait_for(copy, fs.consistency_token(volume))
            assert fs.cat(f"{copy}/latest") == fs.cat(f"{copy}/new-{number}") == data
        with pytest.raises(TimeoutError):
            fs.wait_for(copy, fs.consistency_token(volume) + "000", timeout=0.1)
        with pytest.raises(OSError):
            fs.wait_for(copy, "nonsense")
        fs.disconnect()


def test_patterns_reach_the_trash_and_the_snapshots_only_by_name(fs, cluster):
    root = cluster.format("versions", "--trash-days", "1")
    for version in (b"draft", b"final"):
        fs.pipe(f"{root}/sales/day.csv", version)
    heliofs("snapshot", "create", f"helio://{root}", "/sales", "--name", "one")
    fs.pipe(f"{root}/sales/.heliofs-clone-1/day.csv", b"unfinished")
    assert fs.cat(f"{root}/**/*.csv") == {f"{root}/sales/day.csv": b"final"}
    assert fs.cat(f"{root}/.snapshots/*/*.csv") == {f"{root}/.snapshots/one/day.csv": b"final"}
    fs.rm(f"{root}/*", recursive=True)
    assert fs.ls(root) == []
    assert {b"draft", b"final"} <= set(fs.cat(f"{root}/.trash", recursive=True).values())


def test_patterns_enter_linked_directories_only_on_request_and_removals_never(fs, root):
    fs.pipe({f"{root}/sales/2025/a.csv": b"new", f"{root}/archive/2024/a.csv": b"old"})
    fs.symlink(f"helio://{root}/archive/2024", f"{root}/sales/2024")
    fs.symlink("..", f"{root}/sales/2025/circle")
    pattern = f"{root}/sales/**/*.csv"
    assert list(fs.cat(pattern, follow_links=True).values()) == [b"old", b"new"]
    assert fs.glob(pattern) == [f"{root}/sales/2025/a.csv"]
    fs.mv(f"{root}/sales/*/*.csv", f"{root}/moved")
    fs.rm(list(fs.find(f"{root}/sales", withdirs=True, detail=True)), recursive=True)
    assert fs.cat(f"{root}/archive/2024/a.csv") == b"old"


def test_maxdepth_limits_what_is_moved_and_removed(fs, root):
    fs.pipe({f"{root}/a/{name}": b"x" for name in ("1", "b/2", "b/c/3", "d/4")})
    fs.chmod(f"{root}/a", 0o700)
    fs.mv(f"{root}/a", f"{root}/z", recursive=True, maxdepth=1)
    assert fs.info(f"{root}/z")["mode"] & 0o777 == 0o700
    fs.rm(f"{root}/a", recursive=True, maxdepth=2)
    assert fs.find(root) == [f"{root}/a/b/c/3", f"{root}/z/1"]
    assert not fs.exists(f"{root}/a/d")


def test_a_move_that_copies_waits_until_appends_are_closed(fs, cluster, root):
    source, target = f"{root}/job", f"{cluster.format('appended')}/job"
    with fs.open(f"{source}/log", "ab") as log:
        log.write(b"line")
        with pytest.raises(OSError, match="close it first"):
            fs.mv(source, target, recursive=True)
    fs.mv(source, target, recursive=True)
    assert fs.cat(f"{target}/log") == b"line"


def test_a_tree_moves_into_a_quota_or_another_volume_whole_or_not_at_all(fs, cluster, root):
    volume = cluster.format("teams", "--trash-days", "0")
    for team, capacity in (("small", "1M"), ("large", "1G")):
        fs.mkdir(f"{volume}/{team}")
        heliofs("quota", "set", f"helio://{volume}", "--path", f"/{team}", "--capacity", capacity)
    wait_until(lambda: heliofs("quota", "list", f"helio://{volume}").count("ready") == 2)
    data, source = os.urandom(5 << 20), f"{volume}/run"
    fs.pipe({f"{source}/a": b"a", f"{source}/private/b": data})
    fs.chmod(f"{source}/private", 0o700)
    fs.symlink("a", f"{source}/link")
    modified = fs.modified(f"{source}/a")
    with pytest.raises(OSError) as caught:
        fs.mv(source, f"{volume}/small")
    assert caught.value.errno == errno.EDQUOT
    fs.rmdir(f"{volume}/small")
    for target in (f"{volume}/large/run", f"{root}/run"):
        fs.mv(f"{source}/", f"{target}/")
        assert not fs.exists(source)
        assert list(fs.cat(target, recursive=True).values()) == [b"a", b"a", data]
        assert fs.info(f"{target}/private")["mode"] & 0o777 == 0o700
        assert (fs.modified(f"{target}/a"), fs.islink(f"{target}/link")) == (modified, True)
        source = target
