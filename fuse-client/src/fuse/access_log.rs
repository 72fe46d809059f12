//! `.accesslog` in the root of a mount: whoever reads it gets a line for each operation of the kernel, from the open on.
//!
//! The lines are those of JuiceFS, whose users have programs for them:
//! `2021.01.15 08:26:11.003330 [uid:0,gid:0,pid:4403] write (17669,8666,4993160): OK <0.000010>`. Others begin with `#`.

use std::fmt::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use fuser::{FileAttr, Request};
pub(super) use heliofs_proto::printable::Name;
use heliofs_proto::v1::{self, FileKind};
use heliofs_vfs::adapter::Caching;
use heliofs_vfs::errno::{Errno, FsResult};
use heliofs_vfs::fs::attr::AttrChange;
use heliofs_vfs::fs::namespace::Looked;
use heliofs_vfs::fs::{Caller, Entry};
use heliofs_vfs::handles::Handles;
use heliofs_vfs::metrics::{Metrics, Op};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::interrupts::Origin;
use super::listing::DirPage;
use super::reply;

/// In the root, unless the volume has something of this name.
pub(super) const NAME: &[u8] = b".accesslog";

/// Its inode: volumes count theirs up from 1.
pub(super) const INO: u64 = i64::MAX as u64;

/// Tells its handles from those of files.
const HANDLE: u64 = 1 << 63;

/// What is kept for a reader that does not fetch it.
const UNREAD_BYTES_MAX: usize = 4 << 20;

/// A read returns after this time, whatever happens: nobody can end a program that waits in it.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// What it returns if nothing has happened, as JuiceFS does: the end of the file would end the program.
const NOTHING: &[u8] = b"#\n";

/// See the module. One for each mount.
#[derive(Default)]
pub(super) struct AccessLog {
    readers: Handles<Reader>,
    /// How many there are: while there are none, operations look at nothing else.
    count: AtomicUsize,
}

#[derive(Default)]
struct Reader {
    unread: Mutex<Unread>,
    rung: Notify,
}

/// Lines that a reader has not fetched.
#[derive(Default)]
struct Unread {
    lines: BytesMut,
    /// Those that there was no room for, behind the others.
    left_out: u64,
}

impl Unread {
    /// Once a line is left out, so are the next ones, until the reader has been told.
    fn add(&mut self, line: &str) {
        if self.left_out > 0 || self.lines.len() + line.len() > UNREAD_BYTES_MAX {
            self.left_out += 1;
        } else {
            self.lines.extend_from_slice(line.as_bytes());
        }
    }

    fn take(&mut self, bytes_max: usize) -> Option<Bytes> {
        if self.lines.is_empty() && self.left_out > 0 {
            let left_out = std::mem::take(&mut self.left_out);
            let told = format!("# {left_out} lines left out: they were not read in time\n");
            self.lines.extend_from_slice(told.as_bytes());
        }
        let length = self.lines.len().min(bytes_max);
        (length > 0).then(|| self.lines.split_to(length).freeze())
    }
}

impl AccessLog {
    pub(super) fn new(first_handle: u64) -> Self {
        let log = Self::default();
        log.readers.start_at(first_handle);
        log
    }

    /// An operation begins.
    pub(super) fn begin(
        self: &Arc<Self>,
        request: &Request,
        op: Op,
        arguments: fmt::Arguments<'_>,
    ) -> Asked {
        let line = (self.count.load(Ordering::Relaxed) > 0).then(|| {
            let Caller { uid, gid, pid } = super::caller(request);
            let name = op.name();
            let text = format!("[uid:{uid},gid:{gid},pid:{pid}] {name} ({arguments})");
            (Arc::clone(self), text)
        });
        Asked {
            op,
            origin: Origin::of(request),
            record: None,
            line,
        }
    }

    fn tell(&self, text: &str) {
        let now = chrono::Local::now().format("%Y.%m.%d %H:%M:%S%.6f");
        let line = format!("{now} {text}\n");
        for reader in self.readers.all() {
            reader.unread.lock().add(&line);
            reader.rung.notify_one();
        }
    }

    /// A program opens it. Root passes the check of permissions, also to write.
    pub(super) fn open(&self, write: bool) -> FsResult<u64> {
        if write {
            return Err(Errno::ACCESS);
        }
        let number = self.readers.insert(Arc::default());
        self.count.fetch_add(1, Ordering::Relaxed);
        Ok(number | HANDLE)
    }

    pub(super) fn release(&self, handle: u64) -> FsResult<()> {
        self.readers.remove(handle & !HANDLE)?;
        self.count.fetch_sub(1, Ordering::Relaxed);
        Ok(())
    }

    /// The reader of a handle, which an earlier process may have given to the kernel.
    fn reader(&self, handle: u64) -> Arc<Reader> {
        self.readers.get(handle & !HANDLE).unwrap_or_else(|_| {
            let reader = Arc::<Reader>::default();
            self.readers.insert_as(handle & !HANDLE, reader.clone());
            self.count.fetch_add(1, Ordering::Relaxed);
            reader
        })
    }

    /// Up to `bytes_max` bytes of what has happened since the last read. It waits no longer once
    /// `hurry` ends.
    pub(super) async fn read(
        &self,
        handle: u64,
        bytes_max: usize,
        hurry: impl Future<Output = ()>,
    ) -> FsResult<Bytes> {
        let (reader, mut hurry) = (self.reader(handle), std::pin::pin!(hurry));
        let until = tokio::time::Instant::now() + SILENCE_MAX;
        loop {
            if let Some(lines) = reader.unread.lock().take(bytes_max) {
                return Ok(lines);
            }
            let rung = reader.rung.notified();
            let is_rung = tokio::select! {
                rung = tokio::time::timeout_at(until, rung) => rung.is_ok(),
                () = &mut hurry => false,
            };
            if !is_rung {
                reader.unread.lock().lines.extend_from_slice(NOTHING);
            }
        }
    }
}

/// Its attributes: it is for whoever has mounted, since it names everybody's files.
pub(super) fn attr() -> FileAttr {
    reply::file_attr(&v1::Attr {
        ino: INO,
        kind: FileKind::File as i32,
        mode: 0o400,
        nlink: 1,
        uid: nix::unistd::geteuid().as_raw(),
        gid: nix::unistd::getegid().as_raw(),
        ..v1::Attr::default()
    })
}

/// An operation that the kernel waits for.
pub(super) struct Asked {
    pub(super) op: Op,
    pub(super) origin: Origin,
    /// See [`super::unanswered`].
    pub(super) record: Option<heliofs_vfs::handoff::Slot>,
    /// The beginning of its line, if anybody reads.
    line: Option<(Arc<AccessLog>, String)>,
}

impl Asked {
    /// What it was answered with, for its line. Before the answer: that takes the result.
    pub(super) fn met<T: Answer>(&mut self, result: &FsResult<T>) {
        if let Some((_, line)) = &mut self.line {
            line.push_str(": ");
            // A String takes everything.
            let _ = match result {
                Ok(answer) => answer.describe(line),
                Err(error) => describe_error(*error, line),
            };
        }
    }

    /// It was answered.
    pub(super) fn ended(self, metrics: &Metrics, failed: bool) {
        let took = self.origin.since.elapsed();
        metrics.ended(self.op, took, failed);
        if let Some((log, line)) = self.line {
            log.tell(&format!("{line} <{:.6}>", took.as_secs_f64()));
        }
    }
}

/// What an operation answers with.
pub(super) trait Answer {
    /// The file handle that it gives to the kernel.
    fn handle(&self) -> Option<u64> {
        None
    }

    /// As a line says it.
    fn describe(&self, line: &mut String) -> fmt::Result {
        line.write_str("OK")
    }
}

/// As Go's syscall package has it, and so JuiceFS.
fn describe_error(error: Errno, line: &mut String) -> fmt::Result {
    let text = nix::errno::Errno::from_raw(error.number()).desc();
    line.write_str(&text.to_ascii_lowercase())
}

impl Answer for () {}
/// Bytes written or copied: as many as the operation named, but for a full disk.
impl Answer for u32 {}
impl Answer for Option<v1::Lock> {}
impl Answer for v1::StatFsReply {}

impl Answer for i64 {
    fn describe(&self, line: &mut String) -> fmt::Result {
        write!(line, "OK ({self})")
    }
}

impl Answer for Bytes {
    fn describe(&self, line: &mut String) -> fmt::Result {
        write!(line, "OK ({})", self.len())
    }
}

impl Answer for Vec<Bytes> {
    fn describe(&self, line: &mut String) -> fmt::Result {
        write!(line, "OK ({})", self.iter().map(Bytes::len).sum::<usize>())
    }
}

impl Answer for DirPage {
    fn describe(&self, line: &mut String) -> fmt::Result {
        write!(line, "OK ({})", self.entries.len())
    }
}

impl Answer for Entry {
    fn describe(&self, line: &mut String) -> fmt::Result {
        write!(line, "OK ({},{})", self.attr.ino, self.attr.size)
    }
}

impl Answer for Looked {
    fn describe(&self, line: &mut String) -> fmt::Result {
        match self {
            Self::Found(entry) => entry.describe(line),
            Self::Absent => describe_error(Errno::NOENT, line),
        }
    }
}

impl Answer for Caching {
    fn handle(&self) -> Option<u64> {
        Some(self.opened.handle)
    }

    fn describe(&self, line: &mut String) -> fmt::Result {
        write!(line, "OK [fh:{}]", self.opened.handle)
    }
}

impl Answer for (Entry, Caching) {
    fn handle(&self) -> Option<u64> {
        Some(self.1.opened.handle)
    }

    fn describe(&self, line: &mut String) -> fmt::Result {
        let (entry, Caching { opened, .. }) = self;
        write!(line, "OK ({}) [fh:{}]", entry.attr.ino, opened.handle)
    }
}

/// What setattr changes.
pub(super) struct Changes<'a>(pub(super) &'a AttrChange);

impl fmt::Display for Changes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let change = self.0;
        let fields = [
            change.mode.map(|mode| format!("mode:{mode:04o}")),
            change.uid.map(|uid| format!("uid:{uid}")),
            change.gid.map(|gid| format!("gid:{gid}")),
            change.size.map(|size| format!("size:{size}")),
            change.atime.map(|_| "atime".to_owned()),
            change.mtime.map(|_| "mtime".to_owned()),
        ];
        let all: Vec<String> = fields.into_iter().flatten().collect();
        write!(f, "[{}]", all.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_reader_learns_where_how_many_lines_are_left_out() {
        let mut unread = Unread::default();
        let line = format!("{}\n", "x".repeat(1023));
        let room = UNREAD_BYTES_MAX / line.len();
        for _ in 0..room + 7 {
            unread.add(&line);
        }
        let mut read = Vec::new();
        while let Some(part) = unread.take(100_000) {
            read.extend(part);
            // Behind the gap nothing comes before the reader knows of it.
            if read.len() < 200_000 {
                unread.add(&line);
            }
        }
        unread.add("next\n");
        read.extend(unread.take(100).unwrap());
        let text = String::from_utf8(read).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), room + 2);
        assert!(lines[..room].iter().all(|line| line.len() == 1023));
        let gap = lines[room];
        assert!(gap.starts_with("# 8 lines left out"), "{gap}");
        assert_eq!(lines[room + 1], "next");
    }
}
