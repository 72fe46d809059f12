//! Dirty segments on a member's disk: `<folder>/dirty/<uuid of the bucket>-<segment>`, whole objects, synced. A file goes when this
//! member has seen its object in the bucket, and for no other reason.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use heliofs_proto::ids::SegmentId;
use parking_lot::Mutex;

/// A bucket's number, and a segment of it.
pub(super) type Name = (u128, SegmentId);

/// Ending of a file that is being written.
const PARTIAL: &str = "tmp";

/// Who else has a segment.
#[derive(Clone, Debug)]
pub(super) struct Partner {
    pub(super) address: String,
    /// It is the partner's task to upload it.
    pub(super) is_first: bool,
}

/// A segment in the spool.
#[derive(Clone, Debug)]
pub(super) struct Spooled {
    pub(super) bytes: u64,
    pub(super) since: Instant,
    /// `None`: not known, after a restart.
    pub(super) partner: Option<Partner>,
}

/// How much is in the spool.
#[derive(Clone, Copy, Default, Debug)]
pub struct Backlog {
    /// Segments that the bucket may lack.
    pub segments: usize,
    /// Their bytes.
    pub bytes: u64,
    /// For how long the oldest has been here.
    pub age: Duration,
}

/// See the module. Methods that touch files block on the disk.
pub(super) struct Spool {
    directory: PathBuf,
    index: Mutex<BTreeMap<Name, Spooled>>,
}

fn parse(file_name: &str) -> Option<Name> {
    let (bucket, segment) = file_name.split_once('-')?;
    let segment = SegmentId(u64::from_str_radix(segment, 16).ok()?);
    Some((u128::from_str_radix(bucket, 16).ok()?, segment))
}

impl Spool {
    /// Opens it with what an earlier process left there.
    pub(super) fn open(folder: &Path) -> io::Result<Self> {
        let directory = folder.join("dirty");
        fs::create_dir_all(&directory)?;
        // It holds file data, and `folder` may be readable by everybody.
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o700))?;
        // The folders on the way may be new, too.
        nix::unistd::syncfs(File::open(&directory)?)?;
        let mut found = Vec::new();
        for file in fs::read_dir(&directory)? {
            let file = file?;
            if let Some(name) = file.file_name().to_str().and_then(parse) {
                let stat = file.metadata()?;
                found.push((stat.modified()?, name, stat.len()));
            } else if file.path().extension().is_some_and(|it| it == PARTIAL) {
                fs::remove_file(file.path())?;
            }
        }
        found.sort_unstable();
        let index = found.into_iter().map(|(_, name, bytes)| {
            (
                name,
                Spooled {
                    bytes,
                    since: Instant::now(),
                    partner: None,
                },
            )
        });
        Ok(Self {
            directory,
            index: Mutex::new(index.collect()),
        })
    }

    fn path(&self, (bucket, segment): Name) -> PathBuf {
        self.directory
            .join(format!("{bucket:032x}-{:016x}", segment.0))
    }

    /// Durable on return.
    pub(super) fn add(&self, name: Name, object: &[u8], partner: Partner) -> io::Result<()> {
        let path = self.path(name);
        let beside = path.with_extension(format!("{:x}.{PARTIAL}", rand::random::<u64>()));
        let written = File::create(&beside).and_then(|mut file| {
            file.write_all(object)?;
            file.sync_all()?;
            // Under the lock: an earlier copy may be being removed.
            let mut index = self.index.lock();
            fs::rename(&beside, &path)?;
            let (bytes, since) = (object.len() as u64, Instant::now());
            index.insert(
                name,
                Spooled {
                    bytes,
                    since,
                    partner: Some(partner),
                },
            );
            Ok(())
        });
        if written.is_err() {
            // It may not be there. The next start removes what is left.
            fs::remove_file(&beside).ok();
        }
        written.and_then(|()| File::open(&self.directory)?.sync_all())
    }

    pub(super) fn contains(&self, name: Name) -> bool {
        self.index.lock().contains_key(&name)
    }

    /// `None`: it is not here any more.
    pub(super) fn read(&self, name: Name) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // Uploaded meanwhile, or somebody has emptied the folder.
                let mut index = self.index.lock();
                if !self.path(name).exists() {
                    index.remove(&name);
                }
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// The bucket has it.
    pub(super) fn remove(&self, name: Name) -> io::Result<()> {
        self.take_out(name, |path| fs::remove_file(path))
    }

    /// It can't be uploaded: the file stays for a person to look at, and the partner finds itself alone with the segment.
    pub(super) fn set_aside(&self, name: Name, why: &str) -> io::Result<()> {
        let aside = self.path(name).with_extension("damaged");
        tracing::error!(file = %aside.display(), why, "a dirty segment is set aside");
        self.take_out(name, |path| fs::rename(path, &aside))
    }

    fn take_out(&self, name: Name, by: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        let mut index = self.index.lock();
        match by(&self.path(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => index.remove(&name),
        };
        Ok(())
    }

    /// Those of a bucket, in the order of their coming.
    pub(super) fn of_bucket(&self, bucket: u128) -> Vec<(SegmentId, Spooled)> {
        let index = self.index.lock();
        let all = index.range((bucket, SegmentId(0))..=(bucket, SegmentId(u64::MAX)));
        let mut all: Vec<_> = all.map(|(name, it)| (name.1, it.clone())).collect();
        all.sort_by_key(|(_, it)| it.since);
        all
    }

    /// Of the buckets that `counts` lets through.
    pub(super) fn backlog(&self, counts: impl Fn(u128) -> bool) -> Backlog {
        let (mut backlog, now) = (Backlog::default(), Instant::now());
        for (_, it) in self.index.lock().iter().filter(|(name, _)| counts(name.0)) {
            backlog.segments += 1;
            backlog.bytes += it.bytes;
            backlog.age = backlog.age.max(now.duration_since(it.since));
        }
        backlog
    }
}
