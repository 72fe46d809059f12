//! Reports what the metadata records about a file.

use heliofs_proto::ids::{Ino, SegmentId};
use heliofs_proto::v1::{Extent, FileKind};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::Session;
use serde::{Serialize, Serializer};

use super::extents::all_extents;
use super::holders::{self, Holder};
use super::paths::{Place, walk};
use super::serialize;

/// A file's attributes, the location of its data, and who uses it.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct FileInfo {
    /// The path that was requested.
    pub path: String,
    /// The volume's name.
    pub volume: String,
    /// The inode.
    pub inode: u64,
    /// The file's type, such as `file`, `directory` or `symlink`.
    pub kind: &'static str,
    /// The permission bits.
    #[serde(serialize_with = "octal")]
    pub mode: u32,
    /// The number of hard links.
    pub nlink: u32,
    /// The owner's user ID.
    pub uid: u32,
    /// The group ID.
    pub gid: u32,
    /// The size in bytes.
    pub size: u64,
    /// The bytes that it stores, which excludes holes.
    pub allocated: u64,
    /// When its data last changed, in nanoseconds of Unix time.
    #[serde(serialize_with = "serialize::time")]
    pub mtime: i64,
    /// When its data or attributes last changed, in nanoseconds of Unix time.
    #[serde(serialize_with = "serialize::time")]
    pub ctime: i64,
    /// When it was created, in nanoseconds of Unix time.
    #[serde(serialize_with = "serialize::time")]
    pub btime: i64,
    /// A number that changes whenever its data does.
    pub data_seq: u64,
    /// The extents of a regular file, by offset.
    pub extents: Vec<ExtentInfo>,
    /// The clients that have a regular file open or locked, if the cluster reports them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holders: Option<Vec<Holder>>,
    /// The contents of a directory, if they were requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub summary: Option<Contents>,
}

/// Where a range of a file is stored.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ExtentInfo {
    /// The range's offset in the file, in bytes.
    pub offset: u64,
    /// Its length in bytes.
    pub length: u64,
    /// The object's key, or `inline` if the data is stored in the metadata.
    pub object: String,
    /// The segment's ID, or 0 for inline data.
    pub segment: u64,
    /// The frame in the segment.
    pub frame: u32,
    /// The range's offset in the frame, in bytes.
    pub frame_offset: u32,
    /// Whether the data is stored in the metadata, and is encrypted there.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub encrypted_inline: bool,
}

/// The totals of a directory tree.
#[derive(Clone, Copy, Debug, Serialize)]
#[non_exhaustive]
pub struct Contents {
    /// The number of files.
    pub files: u64,
    /// The number of directories.
    pub directories: u64,
    /// The sum of the files' sizes.
    pub size_bytes: u64,
    /// The bytes that the files store, which excludes holes.
    pub allocated_bytes: u64,
}

/// Describes each of `places` and passes the result to `found`, which can stop with an error.
/// `recursive` also counts the contents of directories.
///
/// # Errors
///
/// Fails at the first path that does not exist, and if the cluster cannot be reached.
pub async fn describe(
    target: &Target,
    places: &[Place],
    recursive: bool,
    mut found: impl FnMut(FileInfo) -> Result,
) -> Result {
    let session = target.session(true).await?;
    let outcome = async {
        for place in places {
            found(look(&session, target, place, recursive).await?)?;
        }
        Ok(())
    }
    .await;
    session.detach().await;
    outcome
}

async fn look(
    session: &Session,
    target: &Target,
    place: &Place,
    recursive: bool,
) -> Result<FileInfo> {
    let attr = walk(session, &place.inside)
        .await?
        .ok_or_else(|| Error::no_file(&place.shown))?;
    let extents = match attr.kind() {
        FileKind::File => all_extents(session, Ino(attr.ino)).await?,
        _ => Vec::new(),
    };
    let summary = match (attr.kind(), recursive) {
        (FileKind::Directory, true) => Some(session.summary(Ino(attr.ino)).await?),
        _ => None,
    };
    let holders = match attr.kind() {
        FileKind::File => holders::of_file(target, Ino(attr.ino)).await,
        _ => None,
    };
    let extents = extents.iter().map(|extent| ExtentInfo {
        offset: extent.offset,
        length: extent.length,
        object: object_key(&target.volume, extent),
        segment: if extent.is_inline() {
            0
        } else {
            extent.segment
        },
        frame: extent.frame,
        frame_offset: extent.frame_offset,
        encrypted_inline: extent.is_encrypted_inline(),
    });
    Ok(FileInfo {
        path: place.shown.clone(),
        volume: target.volume.clone(),
        inode: attr.ino,
        kind: kind_name(attr.kind()),
        mode: attr.mode,
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        size: attr.size,
        allocated: attr.allocated,
        mtime: attr.mtime,
        ctime: attr.ctime,
        btime: attr.btime,
        data_seq: attr.data_seq,
        extents: extents.collect(),
        holders,
        summary: summary.map(|sum| Contents {
            files: sum.files,
            directories: sum.directories,
            size_bytes: sum.size_bytes,
            allocated_bytes: sum.allocated_bytes,
        }),
    })
}

/// `<volume>/<2 hex>/<segment id>`, or where else the bytes are.
fn object_key(volume: &str, extent: &Extent) -> String {
    if extent.is_inline() {
        return "inline".to_owned();
    }
    format!("{volume}/{}", SegmentId(extent.segment).object_name())
}

fn kind_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Unspecified => "unknown",
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice => "character device",
        FileKind::BlockDevice => "block device",
    }
}

fn octal<S: Serializer>(mode: &u32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{mode:04o}"))
}
