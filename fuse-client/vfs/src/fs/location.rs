//! [`Location`]: which volume a client shows, and where a path is in it. It is not a stable API.
//!
//! `heliofs sync` asks mounts and gateways for it before it deletes. They may be of other releases,
//! so the two names and the encoding must stay compatible.

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{FileKind, Welcome};
use prost::Message;

use super::Fs;
use crate::errno::{Errno, FsResult};

/// The extended attribute that has an inode's location. It is not listed, so nothing copies it.
pub const XATTR: &str = "system.heliofs.location";

/// A gateway serves the location of a bucket under this key, and that of a prefix under
/// `KEY/PREFIX`. No object can have such a key.
pub const KEY: &str = ".heliofs-uploads/location";

/// What the uuids of a volume's buckets begin with, in every region.
pub fn origin(welcome: &Welcome) -> &str {
    let uuid = welcome.storage.as_ref().map_or("", |it| &it.uuid);
    heliofs_proto::lineage::origin(uuid)
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Location {
    /// See [`origin`].
    #[prost(string, tag = "1")]
    pub origin: String,
    #[prost(uint32, tag = "2")]
    cluster: u32,
    #[prost(uint32, tag = "3")]
    volume: u32,
    /// A drill copy or a `mount --at` does not count, because it shows the past on purpose.
    #[prost(bool, tag = "4")]
    pub is_mirror: bool,
    /// The inode and the directories above it, as far as the access token shows them.
    #[prost(uint64, repeated, tag = "5")]
    ancestors: Vec<u64>,
    /// The path does not exist, and `ancestors` begins with the nearest directory that does.
    #[prost(bool, tag = "6")]
    pub is_missing: bool,
}

impl Location {
    pub async fn of(fs: &Fs, mut ino: u64) -> FsResult<Self> {
        let session = fs.session();
        let welcome = session.welcome();
        let mut ancestors = Vec::new();
        while ino != Ino::ROOT.0 && !ancestors.contains(&ino) {
            ancestors.push(ino);
            // The cache may not know yet that another client has moved a directory.
            fs.outbox.settled(&[ino]).await?;
            let (attr, _) = session.get_attr(Ino(ino)).await?;
            // The recorded parent of a file with several names need not be the one in the path.
            if attr.kind() == FileKind::Directory {
                ino = attr.parent;
            }
        }
        // A directory token shows its directory as the root.
        ancestors.extend(Some(welcome.directory).filter(|ino| *ino != 0));
        ancestors.push(Ino::ROOT.0);
        let mut is_mirror = welcome.mirror;
        // A drill copy welcomes its sessions as a mirror does those with a read-only token.
        if is_mirror && welcome.read_only {
            let volume = session.volume().await.map_err(|error| {
                tracing::warn!(%error, "cannot find out whether the volume is a mirror");
                Errno::IO
            })?;
            is_mirror = !volume.is_drill();
        }
        Ok(Self {
            origin: origin(&welcome).to_owned(),
            cluster: welcome.cluster_id,
            volume: welcome.volume_id,
            is_mirror,
            ancestors,
            is_missing: false,
        })
    }

    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).ok().filter(|it| !it.origin.is_empty())
    }

    /// Whether both are in the same volume of the same cluster.
    pub fn has_volume_of(&self, other: &Self) -> bool {
        self.origin == other.origin && (self.cluster, self.volume) == (other.cluster, other.volume)
    }

    /// Whether `other` is this path or below it, in this volume or in any copy of it.
    pub fn contains(&self, other: &Self) -> bool {
        let own = self.ancestors.first().filter(|_| !self.is_missing);
        self.origin == other.origin && own.is_some_and(|ino| other.ancestors.contains(ino))
    }
}
