"""The rows of the comparison, with their targets and the limits that apply to them."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Row:
    group: str
    label: str
    # The speed-up over JuiceFS that heliofs aims for.
    target: float = 1
    # The target also requires that the mounts use no more CPU time than those of JuiceFS.
    limits_cpu: bool = False
    # The data that must move to or from the bucket.
    upload_mib: int = 0
    download_mib: int = 0
    # Every operation must reach a disk.
    syncs_disk: bool = False
    # The data comes from the disk cache.
    reads_cache: bool = False

    @property
    def reference(self) -> str:
        """The system that does only the work that this row cannot avoid."""
        if self.upload_mib or self.download_mib:
            return "streaming"
        if self.reads_cache:
            return "verifying"
        return "local" if self.syncs_disk else "null"


ROWS = (
    Row("large", "write 1 GiB, fsync", 1.3, limits_cpu=True, upload_mib=1024),
    Row("large", "write 128 MiB in 4 KiB calls", upload_mib=128),
    Row("large", "read 1 GiB, cold", 1.5, download_mib=1024),
    Row("large", "read 1 GiB, disk cache", reads_cache=True),
    Row("large", "20,000 random 4 KiB, disk cache", reads_cache=True),
    Row("large", "mmap 64 shuffled 8 MiB tensors, cold", 2, download_mib=512),
    Row("large", "256 random 1 MiB, 8 threads, cold", download_mib=256),
    # This row has no upload, because it syncs only its last file.
    Row("dataset", "write 4,000 x 110 KiB, 16 threads"),
    Row("dataset", "shuffled epoch 1, 16 threads", download_mib=428),
    Row("dataset", "shuffled epoch 2, 16 threads"),
    Row("dataset", "24 shards of 16 MiB in turn, cold", 2, download_mib=384),
    Row("tree", "find -ls of a source tree, cold", 1.2),
    Row("tree", "grep -r, cold"),
    Row("tree", "grep -r ten times, warm", 2),
    Row("tree", "10,000 misses on a search path", 5),
    Row("names", "create 4,000 in a new directory"),
    Row("names", "rm -r of a new directory"),
    Row("names", "create 4,000 in one directory, 2 mounts"),
    Row("names", "100 appends of 500 B with fsync", 5, syncs_disk=True),
    Row("names", "create 4,000 in a directory with a quota", 5),
    Row("names", "rm -r of a directory with a quota", 5),
    Row("far", "far: grep -r of 200 files, cold"),
    Row("far", "far: grep -r of 200 files, warm", 20),
    Row("far", "100 ms: grep -r of 100 files, cold"),
    Row("far", "100 ms: chmod -R of 100 files, cold"),
    Row("far", "100 ms: rm -r of 100 files, cold"),
    Row("far", "100 ms: writer's rm -r of 50 files just read"),
    Row("waiting", "1,000 creates that wait for their commit"),
)
