//! The options that tune transfers reach the segment store.

use std::fs::{self, File};
use std::io::Write;

use crate::support::health::Monitor;
use crate::support::{Cluster, Mount, noise};

#[test]
#[ignore = "needs root and FUSE"]
fn the_segment_size_sets_the_uploads_and_read_ahead_can_be_turned_off() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("tuned", &[]);
    let mount = |flags: &[&str]| {
        let monitor = Monitor::on_free_port();
        let flags = [&monitor.flags()[..], flags].concat();
        (Mount::of(&cluster, "tuned", &flags), monitor)
    };
    let data = noise(8 << 20, 1);
    let (writer, monitor) = mount(&["--segment-size", "256K", "--max-uploads", "1"]);
    let mut file = File::create(writer.join("file")).unwrap();
    file.write_all(&data).unwrap();
    file.sync_all().unwrap();
    let puts = monitor.value("heliofs_blockstore_puts_total").unwrap();
    assert!((32.0..48.0).contains(&puts), "{puts} uploads");

    for (limit, reads_ahead) in [("0", false), ("4M", true)] {
        let (reader, monitor) = mount(&["--max-readahead", limit, "--max-downloads", "1"]);
        assert!(fs::read(reader.join("file")).unwrap() == data);
        let ahead = monitor.value("heliofs_blockstore_prefetched_bytes_total");
        assert_eq!(ahead.unwrap() > 0.0, reads_ahead, "--max-readahead {limit}");
    }
}
