"""Libraries that find the file system by its URL."""

import zipfile

import dask.dataframe as dd
import duckdb
import fsspec
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.dataset as ds
import pyarrow.parquet as pq
import pytest
import xarray as xr
import zarr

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


def with_zarr(url, frame):
    zarr.open(url, mode="w", shape=len(frame), chunks=1000, dtype="i8")[:] = frame["value"]
    return zarr.open(url, mode="r")[:]


def with_xarray(url, frame):
    frame.to_xarray().chunk(1000).to_zarr(url, mode="w", consolidated=False)
    return xr.open_zarr(url, consolidated=False)["value"].values


def with_duckdb(url, frame):
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        database.register_filesystem(fsspec.filesystem("helio", ls_detail=True))
        database.execute(f"copy frame to '{url}' (format parquet, partition_by part, overwrite)")
        return database.execute(f"select value from '{url}/**/*.parquet'").df()["value"]


def with_pyarrow(url, frame):
    fs, path = fsspec.url_to_fs(url)
    options = {"format": "parquet", "filesystem": fs, "existing_data_behavior": "delete_matching"}
    ds.write_dataset(pa.table(frame), path, partitioning=["part"], **options)
    return ds.dataset(path, filesystem=fs).to_table()["value"].to_pylist()


def with_dask(url, frame):
    dd.from_pandas(frame, chunksize=1000).to_parquet(url, partition_on="part", overwrite=True)
    return dd.read_parquet(url)["value"].compute()


@pytest.mark.parametrize("store", [with_zarr, with_xarray, with_duckdb, with_pyarrow, with_dask])
def test_a_partitioned_dataset_is_written_overwritten_and_read(root, store):
    for frame in (FRAME[:4000], FRAME[5000:7000].reset_index(drop=True)):
        assert sorted(store(f"helio://{root}/dataset", frame)) == list(frame["value"])


def test_a_dataset_includes_a_partition_that_is_a_link(fs, root):
    for path in ("sales/year=2025", "archive/2024"):
        FRAME.to_parquet(f"helio://{root}/{path}/part.parquet")
    fs.symlink("../archive/2024", f"{root}/sales/year=2024")
    assert ds.dataset(f"{root}/sales", filesystem=fs).count_rows() == 2 * len(FRAME)
