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
