//! A long bucket outage, during which one mount wants a file that the other one has just closed.

use std::path::Path;
use std::{fs, io, thread};

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Excuse, Nemesis, endure, some_seconds};
use crate::harness::hosts::MOUNTS;
use crate::harness::probe::{UPLOADED_BYTES, eventually, write_and_close};
use crate::harness::site::{Needs, Site};
use crate::support::{Fault, noise};

pub(super) const ALL: &[Nemesis] = &[Nemesis {
    name: "long-outage",
    class: "N15",
    what: "the S3 server is away for 15 to 35 s, while a mount lists and reads what the other one has just closed",
    excuses: Excuse::Leaks,
    needs: Needs::Nothing,
    strike: long_outage,
}];

fn long_outage(site: &mut Site, random: &mut StdRng) {
    let (slot, lasts) = (
        random.random_range(0..MOUNTS),
        some_seconds(random, 15.0, 35.0),
    );
    let name = format!("outage-{}", site.faults.len());
    let [here, there] = [slot, (slot + 1) % MOUNTS].map(|it| site.roots()[it].read().join(&name));
    let (output, content) = (there.join("output"), noise(UPLOADED_BYTES, random.random()));
    fs::create_dir(&here).expect("nothing is broken");
    write_and_close(&here.join("output"), &content).expect("nothing is broken");
    let (listed, read) = site.broken(format!("the bucket is away for {lasts:.1?}"), |site| {
        site.bucket.set(Some((Fault::Reset, 1.0)));
        thread::scope(|scope| {
            let next_job = scope.spawn(|| (sizes(&there), fs::read(&output)));
            endure(site, random, lasts);
            site.bucket.set(None);
            next_job.join().expect("it does not panic")
        })
    });
    site.comes_back(|_| {
        let listed = listed.expect("`ls -l` during a bucket outage");
        assert_eq!(listed, [content.len() as u64], "the sizes in {name}");
        // During the outage the reader may get an error, but never other content.
        let later = eventually("reading after the outage", || fs::read(&output));
        for found in read.into_iter().chain([later]) {
            assert!(found == content, "{name}/output is not as it was closed");
        }
    });
    assert!(site.bucket.take_counts().1 > 0, "nobody asked the bucket");
}

/// The sizes that `ls -l` shows.
fn sizes(directory: &Path) -> io::Result<Vec<u64>> {
    fs::read_dir(directory)?
        .map(|entry| Ok(entry?.metadata()?.len()))
        .collect()
}
