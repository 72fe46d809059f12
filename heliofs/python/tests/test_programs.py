"""Whole programs, which do not always close their files, and which may fail or be interrupted."""

import signal
import subprocess
import sys
import textwrap

import fsspec
import pytest
from cluster import PATIENCE

PRELUDE = """
import atexit, sys
late = []
atexit.register(lambda: [step() for step in late])
import asyncio, bz2, contextlib, gc, gzip, io, json, multiprocessing, pickle, threading, zipfile, fsspec
url, fs = sys.argv[1], fsspec.filesystem("helio")
"""

# How the file is read, and the program.
STORING = {
    "gzip": ("gzip", 'with gzip.open(fs.open(url, "wb"), "wb") as f: f.write(b"new")'),
    "gzip text": ("gzip", 'with gzip.open(fs.open(url, "wb"), "wt") as f: f.write("new")'),
    "bz2": ("bz2", 'f = bz2.open(fs.open(url, "wb"), "wb"); f.write(b"new"); f.close()'),
    "zip": ("zip", 'with zipfile.ZipFile(fs.open(url, "wb"), "w") as f: f.writestr("a", "new")'),
    "temporary": (None, 'fs.open(url, "wb").write(b"new")'),
    "argument": (None, 'print("new", end="", file=fs.open(url, "w"))'),
    "compression": ("gzip", 'fs.open(url, "w", compression="gzip").write("new")'),
    "open file": (
        "gzip",
        'f = fsspec.open(url, "w", compression="gzip").open(); f.write("new"); f.close()',
    ),
    "dropped wrapper": (None, 'with fs.open(url, "wb") as f: io.TextIOWrapper(f).write("new")'),
    "chain": (None, '(fs.open(url, "wb")\n.write(b"new"))'),
    "opened by a function": (
        None,
        """
        def output(): return fs.open(url, "w")
        print("new", end="", file=output())
        """,
    ),
    "gzip in one line": ("gzip", 'gzip.open(fs.open(url, "wb"), "wb").write(b"new")'),
    "reopened": (None, 'for it in "old", "new": f = fs.open(url, "w"); f.write(it)'),
    "local variable": (None, 'def save(): f = fs.open(url, "w"); f.write("new")\nsave()'),
    "global variable": (None, 'f = fs.open(url, "w"); f.write("new")'),
    "global with a function": (
        None,
        'f = fs.open(url, "w"); f.write("new"); late.append(lambda: 0)',
    ),
    "attribute of a module": (None, 'fsspec.kept = fs.open(url, "w"); fsspec.kept.write("new")'),
    "successful exit": (None, 'f = fs.open(url, "w"); f.write("new"); sys.exit(0)'),
    "cycle": (None, 'c = [fs.open(url, "w")]; c[0].write("new"); c.append(c); del c; gc.collect()'),
    "in a handler": (None, 'try: 1 / 0\nexcept Exception: fs.open(url, "w").write("new")'),
    "variable in a handler": (
        None,
        """
        def save():
            try: 1 / 0
            except Exception as error:
                error.reason = error.__traceback__
                f = fs.open(url, "w"); f.write("new")
        gc.disable(); save(); fs.cat(url)
        """,
    ),
    "after an earlier error": (
        None,
        'sys.last_value = ValueError(); f = fs.open(url, "w"); f.write("new")',
    ),
    "wrapper at exit": (
        "gzip",
        'f = gzip.open(fs.open(url, "wb"), "wt"); f.write("new"); atexit.register(f.close)',
    ),
    "wrapper in a method": (
        "gzip",
        """
        class Job:
            def __init__(self): self.file = gzip.open(fs.open(url, "wb"), "wb")
            def finish(self): self.file.write(b"new"); self.file.close()
        job = Job()
        threading.Thread(target=job.finish).start()
        """,
    ),
    "exit handler": (None, 'f = fs.open(url, "wb"); f.write(b"new"); late.append(f.close)'),
    "late connection": (None, 'late.append(lambda: fs.pipe(url, b"new"))'),
    "finalizer": ("zip", 'z = fsspec.filesystem("zip", fo=url, mode="w"); z.pipe("a", b"new")'),
    "worker's thread": (
        None,
        """
        def save(file):
            threading.main_thread().join()
            with file:
                file.write(b"new")
        def work():
            threading.Thread(target=save, args=[fs.open(url, "wb")]).start()
        multiprocessing.get_context("fork").Process(target=work).start()
        """,
    ),
}

# The file of the failed attempt is freed last.
RETRY = """
    def fail(): f = fs.open(url, "w"); f.write("half"); 1 / 0
    try: fail()
    except Exception as error: last = error
    fs.pipe(url + "2", b"old")
    {}
    del last
    """

FAILING = {
    "never written": 'fs.open(url, "wb")',
    "unknown encoding": """
        with fsspec.open(url, "w", encoding="utf-88"): pass
        """,
    "retried with open": RETRY.format('with fs.open(url, "w") as f: f.write("old")'),
    "retried without close": RETRY.format('fs.open(url, "w").write("old")'),
    "retried with pipe": RETRY.format('fs.pipe(url, b"old")'),
    "retried with mv": RETRY.format('fs.mv(url + "2", url)'),
    "retried with copy": RETRY.format('fs.copy(url + "2", url)'),
    "retried by another spelling": RETRY.format('fs.pipe(url[:-1] + "./a", b"old")'),
    "retried with create": "fs.rm(url)"
    + textwrap.dedent(RETRY.format('fs.pipe(url, b"old", "create")')),
    "retried with an append": RETRY.format(
        'fs.pipe(url, b"o"); g = fs.open(url, "a"); g.write("ld"); g.close()'
    ),
    "appended to a replaced file": 'f = fs.open(url, "a"); fs.pipe(url, b"old"); f.write("row")',
    "removed": RETRY.format("fs.rm(url)") + 'fs.pipe(url, b"old", "create")',
    "gzip": 'with gzip.open(fs.open(url, "wb"), "wb") as f: f.write(b"half"); 1 / 0',
    "exit": 'with gzip.open(fs.open(url, "wb"), "wb") as f: f.write(b"half"); sys.exit()',
    "argument": 'fs.open(url, "wb").write(1 / 0)',
    "C function": 'pickle.dump([bytes(1 << 20), lambda: 0], fs.open(url, "wb"))',
    "uncaught": 'f = fs.open(url, "w"); f.write("half"); 1 / 0',
    "uncaught in a function": 'json.dump([1, fs], fs.open(url, "w"))',
    "uncaught through gzip": 'json.dump([1, fs], gzip.open(fs.open(url, "wb"), "wt"))',
    "Ctrl-C": 'f = fs.open(url, "w"); f.write("half"); raise KeyboardInterrupt',
    "in a handler": """
        f = fs.open(url, "w"); f.write("half")
        try: 1 / 0
        except Exception: del f
        """,
    "caught after a with block": """
        with contextlib.suppress(ZeroDivisionError), gzip.open(fs.open(url, "wb"), "wb") as f:
            f.write(b"half"); 1 / 0
        """,
}

# The package sees no failure in these, so only `discard_dropped` keeps the former file.
UNSEEN = {
    "C function through gzip": """
        pickle.dump([bytes(1 << 20), lambda: 0], gzip.open(fs.open(url, "wb"), "wb"))
        """,
    "argument": 'json.dump([1], fs.open(url, "w"))',
    "never closed": 'f = fs.open(url, "w"); f.write("half")',
    "suppressed": 'with contextlib.suppress(TypeError): json.dump([1, fs], fs.open(url, "w"))',
    "caught by the caller": """
        def save():
            f = gzip.open(fs.open(url, "wb"), "wb"); f.write(b"half"); 1 / 0; f.close()
        try: save()
        except Exception as error: pass
        """,
    "cancelled task": """
        async def save(): f = fs.open(url, "w"); f.write("half"); await asyncio.Future()
        async def main(): asyncio.create_task(save()); await asyncio.sleep(0)
        asyncio.run(main())
        """,
    "exit in a function": """
        def save(): f = gzip.open(fs.open(url, "wb"), "wt"); f.write("half"); sys.exit(1)
        save()
        """,
}


def start(program, url, **options):
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(program), url]
    return subprocess.Popen(command, text=True, stderr=subprocess.PIPE, **options)


@pytest.mark.parametrize("name", STORING)
def test_a_program_that_succeeds_has_stored_its_file(root, name):
    compression, program = STORING[name]
    process = start(program, f"helio://{root}/a")
    assert (process.communicate(timeout=PATIENCE)[1], process.returncode) == ("", 0)
    with fsspec.open(f"helio://{root}/a", compression=compression) as file:
        assert file.read() == b"new"


@pytest.mark.parametrize("name", FAILING)
def test_a_write_that_did_not_finish_keeps_the_former_file_and_says_so(fs, root, name):
    fs.pipe(f"{root}/a", b"old")
    errors = start(FAILING[name], f"helio://{root}/a").communicate(timeout=PATIENCE)[1]
    assert fs.cat(f"{root}/a") == b"old"
    assert "discarded" in errors


@pytest.mark.parametrize("name", UNSEEN)
def test_an_option_discards_every_dropped_file_and_says_so(fs, root, name):
    fs.pipe(f"{root}/a", b"old")
    option = 'fs = fsspec.filesystem("helio", discard_dropped=True)\n'
    process = start(option + textwrap.dedent(UNSEEN[name]), f"helio://{root}/a")
    errors = process.communicate(timeout=PATIENCE)[1]
    assert fs.cat(f"{root}/a") == b"old"
    assert "discarded" in errors


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
@pytest.mark.parametrize("end", ["return", "sys.exit(0)"])
def test_a_worker_stores_or_reports_each_unclosed_file(fs, root, tmp_path, method, end):
    program = f"""
        import fsspec, gc, multiprocessing, sys
        def work(url):
            gc.disable()
            fs = fsspec.filesystem("helio")
            cycle = [fs.open(url + "/cycle", "w")]; cycle[0].write("new"); cycle.append(cycle)
            local = fs.open(url + "/local", "w"); local.write("new")
            fsspec.kept = fs.open(url + "/global", "w"); fsspec.kept.write("new")
            {end}
        if __name__ == "__main__":
            worker = multiprocessing.get_context("{method}").Process(target=work, args=sys.argv[1:])
            worker.start(); worker.join(); sys.exit(worker.exitcode)
        """
    (tmp_path / "program.py").write_text(textwrap.dedent(program))
    command = [sys.executable, tmp_path / "program.py", root]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=True)
    stored = ["cycle", "local", "global"] if method == "spawn" else ["cycle", "local"]
    assert fs.cat(root, recursive=True) == {f"{root}/{name}": b"new" for name in stored}
    lost = f"helio://{root}/global was never closed, so its unflushed writes are discarded\n"
    assert ended.stderr == ("" if method == "spawn" else lost)


def test_a_file_that_is_dropped_after_a_failed_write_is_discarded(fs, cluster):
    path = cluster.format("small", "--capacity", "1M") + "/a"
    fs.pipe(path, b"old")
    program = """
        f = fs.open(url, "wb")
        with contextlib.suppress(OSError):
            for _ in range(1000): f.write(bytes(1 << 20))
            sys.exit("no write has failed")
        del f
        """
    process = start(program, f"helio://{path}")
    errors = process.communicate(timeout=PATIENCE)[1]
    assert (fs.cat(path), process.returncode) == (b"old", 0)
    assert "discarded" in errors
    fs.disconnect()


@pytest.mark.parametrize(
    ("mode", "call"), [("wb", "work()"), ("ab", "work()"), ("wb", "pool.submit(work).result()")]
)
def test_one_ctrl_c_ends_a_program_while_the_cluster_is_stopped(cluster, root, mode, call):
    program = f"""
        import concurrent.futures, signal
        pool, work = concurrent.futures.ThreadPoolExecutor(), lambda: fs.mkdir(url + "-directory")
        signal.signal(signal.SIGINT, signal.default_int_handler)
        with fsspec.open(url, "{mode}") as file:
            file.write(bytes(1 << 20))
            print(flush=True)
            input()
            threading.Timer(0.3, signal.pthread_kill, [threading.get_ident(), 2]).start()
            {call}
        """
    process = start(program, f"helio://{root}/a", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    process.stdout.readline()
    try:
        for node in cluster.nodes.values():
            node.send_signal(signal.SIGSTOP)
        errors = process.communicate("\n", timeout=PATIENCE)[1]
    finally:
        process.kill()
        for node in cluster.nodes.values():
            node.send_signal(signal.SIGCONT)
    assert process.returncode == -signal.SIGINT
    # The exit did not wait for the client to give up.
    assert "session will expire" in errors
