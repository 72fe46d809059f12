"""Reading, and publishing files atomically."""

import dataclasses
import errno
import gc
import os
import pickle
import re
import signal
import sys
import threading
import warnings
from contextlib import suppress

import fsspec
import pytest

DATA = os.urandom((9 << 20) + 17)


def test_a_file_appears_at_close_and_open_readers_keep_their_version(fs, other, root):
    path = f"{root}/a"
    fs.pipe(path, b"old")
    with other.open(path) as reader:
        with fs.open(path, "wb") as file:
            file.write(DATA[:5])
            file.write(DATA[5:])
            file.flush()
            assert file.tell() == len(DATA)
            assert other.cat(path) == b"old"
            assert other.ls(root) == [path]
        assert other.cat(path) == DATA
        assert reader.read() == b"old"


def test_another_client_opens_each_new_version(fs, other, root):
    for length in range(30):
        fs.pipe(f"{root}/a", DATA[:length])
        assert other.cat(f"{root}/a") == DATA[:length]


@pytest.mark.parametrize("by_url", [False, True])
@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize(("mode", "old", "new"), [("wb", b"old", b"new"), ("w", "old", "new")])
def test_an_exception_discards_the_file(fs, root, by_url, compression, mode, old, new):
    opener, url = fsspec.open if by_url else fs.open, f"helio://{root}/a"
    with opener(url, mode, compression=compression) as file:
        file.write(old)
    with pytest.raises(ZeroDivisionError), opener(url, mode, compression=compression) as file:
        file.write(new)
        raise ZeroDivisionError
    with opener(url, compression=compression) as file:
        assert file.read() == b"old"


def test_a_handler_can_save_a_file_and_close_never_discards_silently(fs, root):
    closed, committed = fs.open(f"{root}/closed", "wb"), fs.open(f"{root}/committed", "wb")
    try:
        raise ZeroDivisionError
    except ZeroDivisionError:
        fs.write_text(f"{root}/saved", "state")
        committed.commit()
        with pytest.raises(ZeroDivisionError, match="discarded"):
            closed.close()
    assert fs.ls(root) == [f"{root}/committed", f"{root}/saved"]


def test_only_one_of_two_exclusive_writers_succeeds(fs, other, root):
    first, second = fs.open(f"{root}/a", "xb"), other.open(f"{root}/a", "xb")
    first.write(b"first")
    first.close()
    with pytest.raises(FileExistsError):
        second.close()
    assert other.cat(f"{root}/a") == b"first"


def test_a_transaction_publishes_at_its_end(fs, root):
    with fs.transaction:
        fs.pipe(f"{root}/a", b"a")
        assert fs.ls(root) == []
    with pytest.raises(ZeroDivisionError), fs.transaction:
        fs.pipe(f"{root}/b", b"b")
        raise ZeroDivisionError
    assert fs.cat(root, recursive=True) == {f"{root}/a": b"a"}


def test_appends_go_to_the_end(fs, other, root):
    for client in (fs, other, fs):
        with client.open(f"{root}/new/log", "a") as file:
            file.write("line\n")
    with other.open(f"{root}/new/log") as file:
        assert list(file) == [b"line\n"] * 3


def test_an_append_is_stored_by_flush_and_by_the_garbage_collector(fs, other, root):
    file = fs.open(f"{root}/log", "a")
    print("first", file=file, flush=True)
    assert other.cat(f"{root}/log") == b"first\n"
    file.write("second")
    del file
    assert other.cat(f"{root}/log") == b"first\nsecond"


@pytest.mark.parametrize("mode", ["w", "x"])
@pytest.mark.parametrize("name", ["log", "./log", "/log"])
def test_an_append_is_rejected_until_the_replacement_is_published(fs, other, root, mode, name):
    header = fs.open(f"{root}/log", mode)
    header.write("header,")
    for client in (fs, other):
        with pytest.raises(OSError, match="close it before you append") as caught:
            client.open(f"{root}/{name}", "a")
        assert caught.value.errno == errno.EBUSY
    assert fs.ls(root) == []
    del header
    with fs.open(f"{root}/{name}", "a") as rows:
        rows.write("row")
    assert other.cat(f"{root}/log") == b"header,row"


def test_a_file_that_needs_close_rejects_appends_too(fs, root):
    strict = type(fs)(discard_dropped=True)
    with strict.open(f"{root}/log", "w"), pytest.raises(OSError, match="before you append"):
        strict.open(f"{root}/log", "a")


def test_a_failed_open_and_a_parents_file_do_not_block_appends(fs, root):
    with pytest.raises(OSError):
        type(fs)(read_only=True).open(f"{root}/log", "w")
    fs.open(f"{root}/log", "a").close()
    closed, tell_closed = os.pipe()
    with fs.open(f"{root}/log", "w") as header:
        header.write("header,")
        if not (child := os.fork()):
            try:
                os.read(closed, 1)
                with fs.open(f"{root}/log", "a") as rows:
                    rows.write("row")
                fs.disconnect()
            finally:
                os._exit(0)
    os.write(tell_closed, b".")
    os.waitpid(child, 0)
    os.close(closed)
    os.close(tell_closed)
    assert fs.cat(f"{root}/log") == b"header,row"


@pytest.mark.parametrize(
    "replace",
    [
        lambda fs, path: fs.open(path, "wb"),
        lambda fs, path: fs.write_text(path, "new"),
        lambda fs, path: fs.pipe(path, b"new"),
        lambda fs, path: fs.cp_file(f"{path}-new", path),
    ],
)
def test_an_append_does_not_write_to_a_file_that_is_being_replaced(fs, root, replace):
    fs.pipe(f"{root}/log-new", b"new")
    with pytest.raises(OSError) as caught, fs.open(f"{root}/log", "a") as rows:
        replacement = replace(fs, f"{root}/log")
        rows.write("row")
    assert caught.value.errno == errno.ESTALE
    if hasattr(replacement, "close"):
        replacement.close()


@pytest.mark.parametrize("alias", ["link", "here/log", "here/here/link"])
def test_a_link_does_not_hide_a_replacement_from_an_append(fs, root, alias):
    fs.pipe(f"{root}/log", b"old")
    fs.symlink("log", f"{root}/link")
    fs.symlink(".", f"{root}/here")
    for appended, replaced in (alias, "log"), ("log", alias):
        with fs.open(f"{root}/{replaced}", "w"), pytest.raises(OSError, match="before you append"):
            fs.open(f"{root}/{appended}", "a")
        with (
            pytest.raises(OSError, match="open it again"),
            fs.open(f"{root}/{appended}", "a") as rows,
        ):
            fs.pipe(f"{root}/{replaced}", b"new")
            rows.write("row")


def test_closing_a_superseded_file_ends_a_later_append(fs, root):
    superseded = fs.open(f"{root}/log", "wb")
    fs.pipe(f"{root}/log", b"new")
    with pytest.raises(OSError, match="open it again"), fs.open(f"{root}/log", "ab") as rows:
        superseded.close()
        rows.write(b"row")


def test_an_append_follows_its_file_when_that_is_rotated(fs, root):
    with fs.open(f"{root}/log", "a") as rows:
        fs.touch(f"{root}/log", truncate=False)
        fs.mv(f"{root}/log", f"{root}/log.1")
        fs.write_text(f"{root}/log", "new")
        rows.write("row")
    assert fs.cat(root, recursive=True) == {f"{root}/log": b"new", f"{root}/log.1": b"row"}


def fail_in_a_with_block(fs, root):
    with fs.open(f"{root}/discarded", "w"):
        raise OSError


FAILING_CALLS = {
    "cat": lambda fs, root: fs.cat(f"{root}/missing"),
    "cat of several": lambda fs, root: fs.cat([f"{root}/missing", f"{root}/missing2"]),
    "cat that omits": lambda fs, root: fs.cat([f"{root}/missing"], on_error="omit"),
    "mapping": lambda fs, root: fs.get_mapper(root).get("missing"),
    "open": lambda fs, root: fs.open(f"{root}/missing"),
    "exists": lambda fs, root: fs.exists(f"{root}/missing"),
    "invalid name": lambda fs, root: fs.exists(f"{root}/\0"),
    "find": lambda fs, root: fs.find(f"{root}/missing"),
    "find without a volume": lambda fs, root: fs.find("host"),
    "walk": lambda fs, root: list(fs.walk(f"{root}/missing", on_error="raise")),
    "copy": lambda fs, root: fs.copy(f"{root}/missing", f"{root}/copy"),
    "mv": lambda fs, root: fs.mv(f"{root}/missing", f"{root}/moved"),
    "rm": lambda fs, root: fs.rm(f"{root}/missing"),
    "makedirs": lambda fs, root: fs.makedirs(root),
    "close": fail_in_a_with_block,
}


@pytest.mark.parametrize("name", FAILING_CALLS)
def test_a_failed_call_does_not_keep_its_callers_file_from_being_dropped(fs, root, name):
    def save():
        with suppress(OSError):
            FAILING_CALLS[name](fs, root)
        file = fs.open(f"{root}/a", "w")
        file.write("new")

    gc.disable()
    try:
        save()
        assert fs.cat(f"{root}/a") == b"new"
    finally:
        gc.enable()


@pytest.mark.parametrize("compression", [None, "gzip", "bz2"])
def test_a_file_that_is_dropped_empty_replaces_nothing(fs, root, compression):
    fs.pipe(f"{root}/a", b"old")
    with pytest.warns(RuntimeWarning, match="neither written nor closed"):
        fs.open(f"{root}/a", "wb", compression=compression).write(b"")
    assert fs.cat(f"{root}/a") == b"old"


@pytest.mark.parametrize("is_same_client", [False, True])
def test_a_dropped_file_does_not_replace_a_newer_one(fs, other, root, is_same_client):
    winner = (fs if is_same_client else other).open(f"{root}/a", "wb")
    failed = fs.open(f"{root}/a", "wb")
    failed.write(b"half")
    with winner:
        winner.write(b"complete")
    assert fs.cat(f"{root}/a") == b"complete"
    with pytest.warns(RuntimeWarning, match="newer version"):
        del failed
    assert fs.cat(f"{root}/a") == b"complete"


def test_a_loop_that_drops_each_file_leaves_the_last(fs, root):
    for epoch in "123":
        file = fs.open(f"{root}/a", "w")
        file.write(epoch)
    del file
    assert fs.cat(f"{root}/a") == b"3"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_text_has_one_byte_order_mark(fs, root, encoding):
    for mode in "wa":
        with fs.open(f"{root}/a", mode, encoding=encoding) as file:
            file.write(mode)
    assert fs.cat(f"{root}/a") == "wa".encode(encoding)


def test_a_handler_saves_a_file_that_an_inner_handler_has_opened(fs, root):
    try:
        raise RuntimeError("the job has failed")
    except RuntimeError:
        try:
            raise FileExistsError
        except FileExistsError:
            file = fs.open(f"{root}/a", "wb")
        with file:
            file.write(b"rescued")
    assert fs.cat(f"{root}/a") == b"rescued"


def test_a_walk_reports_an_absolute_link_that_it_cannot_follow(fs, root):
    fs.pipe(f"{root}/set/a", b"")
    fs.symlink("/mnt/volume/old", f"{root}/set/day=2")
    with pytest.warns(RuntimeWarning, match="day=2 is not followed"):
        fs.find(f"{root}/set", withdirs=True, detail=True)


@pytest.mark.parametrize("moment", [("c_return", "_drain"), ("call", "check_write")])
def test_an_interrupt_neither_repeats_nor_drops_an_appended_record(fs, root, moment):
    def interrupt(frame, event, _):
        if (event, frame.f_code.co_name) == moment:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), fs.open(f"{root}/a", "ab") as file:
        file.write(b"record")
        sys.setprofile(interrupt)
        file.write(b"")
        file.flush()
    assert fs.cat(f"{root}/a") == b"record"


def test_a_new_exception_is_not_taken_for_the_one_at_open(fs, root):
    # The second exception usually gets the address of the first.
    try:
        raise KeyError
    except KeyError:
        file = fs.open(f"{root}/a", "w")
    with pytest.raises(KeyError), file:
        raise KeyError
    assert fs.ls(root) == []


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    code: int


@pytest.mark.parametrize(("kind", "attributes"), [(FrozenError, {"code": 7}), (KeyError, {})])
def test_a_file_that_a_handler_opens_leaves_the_exception_as_it_was(fs, root, kind, attributes):
    try:
        raise kind(7)
    except kind as error:
        with fs.open(f"{root}/a", "wb") as outer, fs.open(f"{root}/b", "wb"):
            pickle.dump(vars(error), outer)
        assert type(vars(error)) is dict or kind is KeyError
    assert pickle.loads(fs.cat(f"{root}/a")) == attributes


def test_a_handler_of_ctrl_c_can_still_flush_an_append(fs, other, root):
    with fs.open(f"{root}/log", "a") as file:
        try:
            raise KeyboardInterrupt
        except KeyboardInterrupt:
            # A flush that takes too long warns, which is as good as an error here.
            with warnings.catch_warnings(record=True) as late:
                warnings.simplefilter("always")
                print("stopping", file=file, flush=True)
            assert late or other.cat(f"{root}/log") == b"stopping\n"
            file.close()


@pytest.mark.parametrize("kind", [SystemExit, GeneratorExit, StopIteration])
def test_an_exception_without_a_traceback_warns_of_the_discarded_file(fs, root, kind):
    warns = pytest.warns(RuntimeWarning, match="discarded")
    with warns, pytest.raises(kind), fs.open(f"{root}/a", "w"):
        raise kind


def test_a_transaction_neither_truncates_nor_forgets_a_file(fs, root):
    with pytest.raises(ValueError, match="before its transaction ends"), fs.transaction:
        file = fs.open(f"{root}/unclosed", "w")
        file.write("buffered")
    with fs.transaction:
        fs.pipe(f"{root}/a", b"a")
        with pytest.raises(RuntimeError), fs.transaction:
            pass
        if not (child := os.fork()):
            try:
                fs.pipe(f"{root}/child", b"child")
            except RuntimeError:
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0
    assert fs.ls(root) == [f"{root}/a"]


def test_mv_never_overwrites_one_of_its_sources(fs, root):
    a, b = f"{root}/a", f"{root}/b"
    fs.pipe({a: b"a", b: b"b"})
    for same in (a, root, f"{root}/./a", [a]):
        fs.mv(a, same)
    with pytest.raises(ValueError, match="overwrite a source"):
        fs.mv([a, b], [f"helio://{b}", a])
    assert fs.cat([a, b]) == {a: b"a", b: b"b"}


@pytest.mark.parametrize("length", [0, 4096, 4097, 256 << 10, (256 << 10) + 1])
def test_both_clients_see_a_small_file_despite_their_caches(fs, other, root, length):
    path = f"{root}/a"
    fs.symlink("a", f"{root}/link")
    for client in (fs, other) * 3:
        assert client.ls(root) == [f"{root}/link"]
        assert not client.exists(path)
    for start, name in enumerate(["a", "a", "link"]):
        fs.pipe(f"{root}/{name}", data := DATA[start : start + length])
        for client in (fs, other) * 3:
            assert client.cat(path) == data
            assert client.ls(root) == [path, f"{root}/link"]
    assert fs.info(path)["mode"] & 0o7777 == 0o644


def test_a_small_new_file_takes_one_commit(fs, cluster):
    root = cluster.format("counted")

    def commits(number):
        before = position()
        fs.pipe(f"{root}/piped-{number}", b"data")
        fs.write_text(f"{root}/written-{number}", "data")
        return position() - before

    def position():
        return int(re.findall(r"\d+", fs.consistency_token(root))[-1])

    # The cluster may commit something of its own in between.
    assert min(map(commits, range(5))) == 2


def test_ranges_and_seeks_behave_like_slices(fs, other, root):
    path = f"{root}/a"
    fs.pipe(path, DATA)
    starts, ends = [None, 3, -7, 9, 1 << 40, -(1 << 40)], [5, -3, None, 2, None, 4]
    assert other.cat_ranges([path] * 6, starts, ends) == [DATA[a:b] for a, b in zip(starts, ends)]
    with other.open(path) as file:
        buffer = bytearray(len(DATA) + 1)
        assert file.readinto(buffer) == file.size == len(DATA)
        assert buffer[:-1] == DATA
        file.seek(-4, os.SEEK_END)
        assert file.read(9) == DATA[-4:]
        file.seek(1 << 40)
        assert file.read() == b""


def test_a_full_volume_keeps_the_previous_file(fs, cluster):
    path = cluster.format("tiny", "--capacity", "1M") + "/a"
    fs.pipe(path, b"old")
    with pytest.raises(OSError) as caught:
        fs.pipe(path, DATA)
    assert caught.value.errno == errno.ENOSPC
    assert fs.cat(path) == b"old"
    fs.disconnect()


def test_ctrl_c_ends_a_blocked_close_which_cannot_overwrite_the_retry(fs, other, cluster, root):
    file = fs.open(f"{root}/a", "wb")
    file.write(DATA)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        for node in cluster.nodes.values():
            node.send_signal(signal.SIGSTOP)
            os.waitpid(node.pid, os.WUNTRACED)
        with pytest.raises(KeyboardInterrupt) as caught:
            # The timer can only fire if the call releases the GIL.
            threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
            file.close()
        assert caught.value.__context__ is None
    finally:
        signal.signal(signal.SIGINT, previous)
        for node in cluster.nodes.values():
            node.send_signal(signal.SIGCONT)
    fs.pipe(f"{root}/a", b"retry")
    fs.disconnect()
    assert other.cat(root, recursive=True) == {f"{root}/a": b"retry"}


def test_a_pickled_reader_continues_in_the_same_version(fs, root):
    fs.pipe(f"{root}/a", b"0123456789")
    with fs.open(f"{root}/a") as reader:
        reader.read(4)
        pickled = pickle.dumps(reader)
    assert pickle.loads(pickled).read() == b"456789"
    fs.pipe(f"{root}/a", b"another version")
    with pytest.raises(OSError, match="replaced"):
        pickle.loads(pickled)


@pytest.mark.parametrize("length", [1, 1 << 20])
def test_the_umask_at_open_applies_unless_a_file_is_replaced(fs, root, length):
    def mode(name):
        return fs.info(f"{root}/{name}")["mode"] & 0o777

    previous = os.umask(0o077)
    try:
        file = fs.open(f"{root}/private/a", "wb")
        os.umask(0o002)
        with file:
            file.write(DATA[:length])
        fs.pipe(f"{root}/shared", DATA[:length])
        fs.pipe(f"{root}/private/a", DATA[:length])
        fs.cp_file(f"{root}/shared", f"{root}/private/a")
        type(fs)(umask=0o027).pipe(f"{root}/option", DATA[:length])
    finally:
        os.umask(previous)
    names = ["private", "private/a", "shared", "option"]
    assert list(map(mode, names)) == [0o700, 0o600, 0o664, 0o640]


def test_a_copy_replaces_its_target_atomically(fs, other, root):
    fs.pipe({f"{root}/a": DATA, f"{root}/b": b"old"})
    with other.open(f"{root}/b") as reader:
        fs.cp_file(f"{root}/a", f"{root}/b")
        assert reader.read() == b"old"
    assert other.cat(f"{root}/b") == DATA


def test_a_handled_exception_warns_of_the_data_that_it_discards(fs, root):
    warns = pytest.warns(RuntimeWarning, match="discarded")
    with warns, pytest.raises(EOFError), fs.open(f"{root}/a", "wb") as file:
        file.write(b"record")
        raise EOFError
    assert not fs.exists(f"{root}/a")
