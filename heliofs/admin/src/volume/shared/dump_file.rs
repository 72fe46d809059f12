//! The file that `heliofs dump` writes and `heliofs load` reads: JSON, one value a line. The
//! last line counts the others and sums them up, so that a file that was cut off or damaged is noticed.
//!
//! Numbers need 64 bits. Names and values are strings, or `{"hex":"…"}` if they are not UTF-8. A reader refuses lines and fields that it
//! does not know. Order and spaces do not matter, except that the first line begins with `heliofs_dump` and the last one with `{"end"`.
//!
//! First line:
//!
//! | field | |
//! |---|---|
//! | `heliofs_dump` | version of the format, 1 |
//! | `build` | the release that wrote it |
//! | `name`, `id`, `prefix` | of the volume; objects name the id, and lie below the prefix |
//! | `position` | epoch and seq that everything is of |
//! | `nodes` | `host:port` of the cluster's nodes |
//! | `storage` | `kind`, `bucket`, `region`, `uuid`, `segment_bytes`, `compress`; `encryption`: the message of `command.proto` in hex, with the wrapped key; `access_key`, `secret_key` only if asked for |
//! | `second` | optional, as `storage`: the former source's bucket, which may have objects that `storage` lacks |
//! | `retention` | optional: the message `Retention` in hex, with the volume's holds and the settings of its backup |
//!
//! Last line: `{"end":{…}}` with the number of `lines` before it, the `crc32` of all bytes before it (not compressed), the `time` of the
//! last change, and `epochs`, each with its first seq.

mod line;

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use heliofs_sdk::internal::whole_file;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use line::Line;

/// Readers refuse others.
pub(crate) const VERSION: u32 = 1;

/// By this ending a file is compressed, and by the first bytes it is known that it was.
const ZSTD_ENDING: &str = "zst";
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The longest line has an extended attribute of 64 KiB in hexadecimal digits.
const LINE_BYTES_MAX: u64 = 1 << 20;

/// The first line.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// [`VERSION`].
    pub(crate) heliofs_dump: u32,
    /// The release that wrote it.
    pub(crate) build: String,
    /// The volume's name.
    pub(crate) name: String,
    /// Its id, which its objects name.
    pub(crate) id: u32,
    /// The prefix of its objects in the bucket.
    pub(crate) prefix: String,
    /// Epoch and seq that everything is of.
    pub(crate) position: (u32, u64),
    /// Nodes of its cluster, `host:port`.
    pub(crate) nodes: Vec<String>,
    /// Where its objects are.
    pub(crate) storage: Storage,
    /// Of a mirror, also after its promotion: the source's bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) second: Option<Storage>,
    /// The message `Retention` in hexadecimal digits.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) retention: String,
    /// Whether the volume has a fence store.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) fenced: bool,
}

/// Where a volume's objects are.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Storage {
    pub(crate) kind: String,
    pub(crate) bucket: String,
    pub(crate) region: String,
    pub(crate) uuid: String,
    pub(crate) segment_bytes: u64,
    pub(crate) compress: String,
    /// The message `Encryption` in hexadecimal digits: the volume's key, wrapped.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) encryption: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) access_key: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) secret_key: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) sse: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) sse_kms_key: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) storage_class: String,
}

/// The last line.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct End {
    pub(crate) end: Sum,
}

/// What the last line says.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Sum {
    /// Lines before this one.
    pub(crate) lines: u64,
    /// Of all bytes before this line.
    pub(crate) crc32: u32,
    /// When the last change was made, nanoseconds since 1970.
    pub(crate) time: i64,
    /// Each epoch and its first seq.
    pub(crate) epochs: Vec<(u32, u64)>,
}

enum Sink {
    Plain(Box<dyn Write + Send>),
    Packed(Box<zstd::stream::write::Encoder<'static, Box<dyn Write + Send>>>),
}

/// Writes a dump. A file appears under its name when it is whole and on disk.
pub(crate) struct Writer {
    sink: Sink,
    /// The file, under its name for now and the one that it gets.
    file: Option<(File, PathBuf, PathBuf)>,
    lines: u64,
    crc: crc32fast::Hasher,
}

impl Writer {
    /// To a file, compressed if its name ends in `.zst`. A link is followed, and a pipe or a device
    /// is written to instead of being replaced.
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        let packed = path.extension() == Some(ZSTD_ENDING.as_ref());
        let path = &match std::fs::metadata(path) {
            Ok(found) if !found.is_file() || is_descriptor(path) => {
                return Self::new(Box::new(File::options().append(true).open(path)?), packed);
            }
            Ok(_) => path.canonicalize()?,
            // A link to a file that does not exist yet.
            Err(_) => std::fs::read_link(path).map_or(path.into(), |to| path.with_file_name(to)),
        };
        let mut name = path.as_os_str().to_owned();
        name.push(".part");
        let part = PathBuf::from(name);
        // A dump holds all names and inline data, and may hold bucket credentials.
        let file = whole_file::create_private(&part)?;
        let writer = Self::new(Box::new(file.try_clone()?), packed)?;
        Ok(Self {
            file: Some((file, part, path.to_owned())),
            ..writer
        })
    }

    /// To a stream, compressed if `packed`.
    pub(crate) fn new(out: Box<dyn Write + Send>, packed: bool) -> io::Result<Self> {
        let out: Box<dyn Write + Send> = Box::new(BufWriter::with_capacity(1 << 20, out));
        let sink = match packed {
            true => Sink::Packed(Box::new(zstd::stream::write::Encoder::new(out, 3)?)),
            false => Sink::Plain(out),
        };
        Ok(Self {
            sink,
            file: None,
            lines: 0,
            crc: crc32fast::Hasher::new(),
        })
    }

    /// One line.
    pub(crate) fn line(&mut self, line: &impl Serialize) -> io::Result<()> {
        let mut text = serde_json::to_vec(line)?;
        text.push(b'\n');
        self.crc.update(&text);
        self.lines += 1;
        self.bytes(&text)
    }

    fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.sink {
            Sink::Plain(out) => out.write_all(bytes),
            Sink::Packed(out) => out.write_all(bytes),
        }
    }

    /// The last line; how many there are.
    pub(crate) fn finish(mut self, time: i64, epochs: Vec<(u32, u64)>) -> io::Result<u64> {
        let sum = Sum {
            lines: self.lines,
            crc32: self.crc.clone().finalize(),
            time,
            epochs,
        };
        self.line(&End { end: sum })?;
        match self.sink {
            Sink::Plain(mut out) => out.flush()?,
            Sink::Packed(out) => out.finish()?.flush()?,
        }
        if let Some((file, part, path)) = self.file {
            file.sync_all()?;
            std::fs::rename(part, &path)?;
            let folder = path
                .parent()
                .filter(|folder| !folder.as_os_str().is_empty());
            File::open(folder.unwrap_or(Path::new(".")))?.sync_all()?;
        }
        Ok(self.lines)
    }
}

/// Whether `path` leads to an open file of this process, as /dev/stdout does.
fn is_descriptor(path: &Path) -> bool {
    let next = |link: &PathBuf| Some(link.with_file_name(std::fs::read_link(link).ok()?));
    let mut links = std::iter::successors(Some(path.to_owned()), next);
    links.any(|it| it.starts_with("/proc") || it.starts_with("/dev/fd"))
}

/// Reads a dump, line by line.
pub(crate) struct Reader {
    from: Box<dyn BufRead + Send>,
    text: Vec<u8>,
    lines: u64,
    crc: crc32fast::Hasher,
}

/// What is wrong with a file.
fn bad(what: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_string())
}

impl Reader {
    /// A file, compressed or not. Its header comes with it.
    pub(crate) fn open(path: &Path) -> io::Result<(Self, Header)> {
        Self::new(Box::new(File::open(path)?))
    }

    /// As [`Reader::open`], from a stream.
    pub(crate) fn new(file: Box<dyn Read + Send>) -> io::Result<(Self, Header)> {
        let mut from = BufReader::with_capacity(1 << 20, file);
        let packed = from.fill_buf()?.starts_with(&ZSTD_MAGIC);
        let from: Box<dyn BufRead + Send> = match packed {
            true => Box::new(BufReader::new(zstd::stream::read::Decoder::with_buffer(
                from,
            )?)),
            false => Box::new(from),
        };
        let mut reader = Self {
            from,
            text: Vec::new(),
            lines: 0,
            crc: crc32fast::Hasher::new(),
        };
        reader.read()?;
        /// Which version it is must be known before anything else of it.
        #[derive(Deserialize)]
        struct Version {
            heliofs_dump: u32,
        }
        let version: Version =
            serde_json::from_slice(&reader.text).map_err(|_| bad("it is not a heliofs dump"))?;
        if version.heliofs_dump != VERSION {
            return Err(bad(format_args!(
                "it has format version {}, but this release reads version {VERSION}",
                version.heliofs_dump
            )));
        }
        let header = reader.parse()?;
        reader.count();
        Ok((reader, header))
    }

    fn read(&mut self) -> io::Result<()> {
        self.text.clear();
        let mut from = (&mut self.from).take(LINE_BYTES_MAX);
        let read = from.read_until(b'\n', &mut self.text);
        // What is cut off in the middle of a compressed block, too.
        if read.is_err_and(|error| error.kind() != io::ErrorKind::UnexpectedEof)
            || self.text.len() as u64 == LINE_BYTES_MAX
        {
            return Err(bad(format_args!("line {} can't be read", self.lines + 1)));
        }
        match self.text.last() {
            Some(b'\n') => Ok(()),
            _ => Err(bad(format_args!(
                "it is truncated after line {}",
                self.lines
            ))),
        }
    }

    fn parse<T: DeserializeOwned>(&self) -> io::Result<T> {
        serde_json::from_slice(&self.text)
            .map_err(|error| bad(format_args!("line {}: {error}", self.lines + 1)))
    }

    fn count(&mut self) {
        self.crc.update(&self.text);
        self.lines += 1;
    }

    /// The next line, or what the last one says, which is right.
    ///
    /// Errors: `InvalidData` when the file is damaged or cut off.
    pub(crate) fn next(&mut self) -> io::Result<Result<Line, Sum>> {
        self.read()?;
        if !self.text.starts_with(b"{\"end\"") {
            let line = self.parse()?;
            self.count();
            return Ok(Ok(line));
        }
        let End { end } = self.parse()?;
        let (lines, crc32) = (self.lines, self.crc.clone().finalize());
        if (end.lines, end.crc32) != (lines, crc32) {
            return Err(bad(format_args!(
                "it is damaged: it has {lines} lines with the checksum {crc32}, and should have {} with {}",
                end.lines, end.crc32
            )));
        }
        Ok(Err(end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> Header {
        Header {
            heliofs_dump: VERSION,
            build: "x".to_owned(),
            name: "vol".to_owned(),
            id: 1,
            prefix: "vol".to_owned(),
            position: (0, 9),
            nodes: Vec::new(),
            storage: Storage::default(),
            second: None,
            retention: String::new(),
            fenced: false,
        }
    }

    fn write(path: &Path) {
        let mut writer = Writer::create(path).unwrap();
        writer.line(&header()).unwrap();
        for ino in 1..=100 {
            writer.line(&Line::Orphan { ino, since: 5 }).unwrap();
        }
        assert_eq!(writer.finish(7, vec![(0, 1)]).unwrap(), 102);
    }

    fn read(path: &Path) -> io::Result<Sum> {
        let (mut reader, found) = Reader::open(path)?;
        assert_eq!(found, header());
        loop {
            if let Err(sum) = reader.next()? {
                return Ok(sum);
            }
        }
    }

    #[test]
    fn a_file_that_is_cut_off_or_damaged_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["plain.json", "packed.json.zst"] {
            let path = directory.path().join(name);
            write(&path);
            let sum = read(&path).unwrap();
            assert_eq!((sum.lines, sum.time), (101, 7));
            let whole = std::fs::read(&path).unwrap();
            for length in (0..whole.len()).step_by(7) {
                std::fs::write(&path, &whole[..length]).unwrap();
                assert!(read(&path).is_err(), "{length} bytes of {name}");
            }
        }
        let path = directory.path().join("flipped.json");
        write(&path);
        let mut flipped = std::fs::read(&path).unwrap();
        let at = flipped.iter().rposition(|byte| *byte == b'5').unwrap();
        flipped[at - 200] ^= 1;
        std::fs::write(&path, &flipped).unwrap();
        assert!(read(&path).is_err());
    }
}
