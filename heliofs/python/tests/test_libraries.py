"""Libraries that find the file system by its URL."""

import zipfile

import fsspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest

FRAME = pd.DataFrame({"part": np.arange(30_000) % 3, "value": np.arange(30_000)})


@pytest.mark.parametrize("name", ["parquet", "csv", "csv.gz", "csv.zip", "json"])
def test_pandas_reads_what_it_wrote(root, name):
    kind, url = name.split(".")[0], f"helio://{root}/new/frame.{name}"
    getattr(FRAME, f"to_{kind}")(url)
    read = getattr(pd, f"read_{kind}")(url, storage_options={"read_only": True})
    pd.testing.assert_frame_equal(read[FRAME.columns], FRAME)


def test_pyarrow_writes_and_filters_a_partitioned_dataset(fs, other, root):
    pq.write_to_dataset(pa.table(FRAME), root, partition_cols=["part"], filesystem=fs)
    table = ds.dataset(root, filesystem=other, partitioning="hive").to_table(
        filter=ds.field("part") == 1
    )
    assert sorted(table["value"].to_pylist()) == list(range(1, 30_000, 3))
    assert len(pd.read_parquet(f"helio://{root}")) == len(FRAME)


def test_an_export_that_fails_keeps_the_previous_file(fs, root):
    class Unprintable:
        def __str__(self):
            raise ZeroDivisionError

    fs.pipe(f"{root}/a.csv", b"old")
    with pytest.raises(ZeroDivisionError):
        pd.DataFrame({"a": [1, Unprintable()]}).to_csv(f"helio://{root}/a.csv")
    assert fs.cat(f"{root}/a.csv") == b"old"


def test_numpy_and_zipfile_use_the_files(root):
    array = np.arange(300_000).reshape(3, -1)
    with fsspec.open(f"helio://{root}/a.npy", "wb") as file:
        np.save(file, array)
    with fsspec.open(f"helio://{root}/a.npy") as file:
        assert (np.load(file) == array).all()
    with fsspec.open(f"helio://{root}/a.zip", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("member", "text")
    with fsspec.open(f"zip://member::helio://{root}/a.zip") as file:
        assert file.read() == b"text"
