//! What one worker of a mount passes to the next. It has secrets, and is never stored or logged.
//!
//! Later releases read these messages, so fields are only ever added.

use fuse_client::mount::handoff::Snapshot;
use heliofs_proto::v1;
use heliofs_sdk::internal::Decisions;
use heliofs_sdk::internal::UnlockedKey;
use meta_client::{Cluster, ClusterOptions, Region, Session, SessionState, Token};
use prost::Message;

use crate::locate::connect::Target;
use crate::show::failure::{Failure, Outcome, While};

/// The version of [`Identity`], [`Saved`] and the worker's log. A release that an earlier one must
/// not take over from raises it, and keeps reading the lower versions.
pub(crate) const STATE_VERSION: u32 = 3;

/// Version 2 only adds the unanswered requests, so a mount that records none can still go back.
pub(crate) const STATE_VERSION_WITH_REQUESTS: u32 = 2;

/// From this version on, a mount defers only with `--deferred`. An earlier release would silently
/// start to defer if it took such a mount over.
const STATE_VERSION_COMMITTING: u32 = 3;

/// What rarely changes. The keeper always has it, because a crash gives no warning.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub(crate) struct Identity {
    #[prost(uint32, tag = "1")]
    pub(crate) version: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) mount_point: Vec<u8>,
    #[prost(string, tag = "3")]
    pub(crate) device: String,
    /// The kernel's INIT request, and the reply that it got.
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) init: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) init_reply: Vec<u8>,
    /// The inode that is mounted. It stays the root if it is renamed.
    #[prost(uint64, tag = "6")]
    pub(crate) root: u64,
    /// How the kernel has mounted it, which a promotion or another token does not change.
    #[prost(bool, tag = "7")]
    pub(crate) read_only: bool,
    #[prost(message, optional, tag = "8")]
    pub(crate) flags: Option<v1::MountFlags>,
    #[prost(string, tag = "9")]
    pub(crate) url: String,
    #[prost(bytes = "vec", tag = "10")]
    pub(crate) token_file: Vec<u8>,
    #[prost(message, optional, tag = "11")]
    wrapped_key: Option<v1::Encryption>,
    #[prost(string, tag = "12")]
    key_identity: String,
    #[prost(message, repeated, tag = "13")]
    regions: Vec<KnownRegion>,
    /// For workers of earlier releases, which end this session after a crash.
    #[prost(message, optional, tag = "14")]
    session: Option<SessionState>,
    #[prost(uint32, tag = "15")]
    pub(crate) epoch: u32,
    /// The directory that the token opens.
    #[prost(uint64, tag = "16")]
    directory: u64,
    /// The uuids of the volume's buckets.
    #[prost(string, repeated, tag = "17")]
    buckets: Vec<String>,
    #[prost(bytes = "vec", repeated, tag = "18")]
    pub(crate) cache_slots: Vec<Vec<u8>>,
    /// The address of the metrics server, or nothing.
    #[prost(string, tag = "19")]
    pub(crate) metrics: String,
    /// The two parts of [`Decisions`].
    #[prost(string, repeated, tag = "20")]
    tied_buckets: Vec<String>,
    #[prost(string, repeated, tag = "21")]
    following_buckets: Vec<String>,
    /// Whether any session of the mount could write. Earlier releases do not record it.
    #[prost(bool, optional, tag = "22")]
    could_write: Option<bool>,
}

/// A cluster as the worker knows it by now. Its nodes may have moved, or a promotion may have led to it.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
struct KnownRegion {
    #[prost(string, tag = "1")]
    volume: String,
    #[prost(string, tag = "2")]
    token: String,
    #[prost(string, repeated, tag = "3")]
    given: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    first: Vec<String>,
    #[prost(string, repeated, tag = "5")]
    learned: Vec<String>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").finish_non_exhaustive()
    }
}

/// What a paused worker saves.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Saved {
    #[prost(message, required, tag = "1")]
    pub(crate) session: SessionState,
    #[prost(message, required, tag = "2")]
    pub(crate) snapshot: Snapshot,
}

fn buckets_of(welcome: &v1::Welcome) -> Vec<String> {
    let buckets = welcome.storage.iter().chain(&welcome.second);
    buckets.map(|it| it.uuid.clone()).collect()
}

impl Identity {
    /// Errors: it is from a release whose state this one cannot read.
    pub(crate) fn read(bytes: &[u8]) -> Outcome<Self> {
        let identity = Self::decode(bytes)
            .map_err(|error| Failure::new(format!("cannot read the mount's state: {error}")))?;
        if identity.version > STATE_VERSION {
            let why = format!(
                "the mount's state has version {}, and this release reads versions up to {STATE_VERSION}",
                identity.version
            );
            return Err(
                Failure::new(why).hint("to go back to this release, unmount and mount again")
            );
        }
        Ok(identity)
    }

    /// Whether the mount was started by a release that deferred without being asked.
    pub(crate) fn defers_by_default(&self) -> bool {
        self.version < STATE_VERSION_COMMITTING
    }

    pub(crate) fn key(&self) -> Option<UnlockedKey> {
        Some(UnlockedKey {
            wrapped: self.wrapped_key.clone()?,
            identity: self.key_identity.clone().into(),
        })
    }

    pub(crate) fn set_key(&mut self, key: Option<UnlockedKey>) {
        if let Some(key) = key {
            self.key_identity = key.identity.to_string();
            self.wrapped_key = Some(key.wrapped);
        }
    }

    pub(crate) fn bucket_decisions(&self) -> Decisions {
        Decisions {
            tied: self.tied_buckets.clone(),
            following: self.following_buckets.clone(),
        }
    }

    pub(crate) fn set_bucket_decisions(&mut self, decisions: Decisions) {
        (self.tied_buckets, self.following_buckets) = (decisions.tied, decisions.following);
    }

    /// Takes in what changes while a mount runs.
    pub(crate) fn update(&mut self, session: &Session) {
        let known = |Region { cluster, volume }| {
            let learned = cluster.learned();
            let mut given = cluster.peers();
            given.retain(|peer| !learned.contains(peer));
            KnownRegion {
                volume,
                token: cluster.token().secret().to_owned(),
                given,
                first: cluster.first(),
                learned,
            }
        };
        let welcome = session.welcome();
        self.regions = session.regions().into_iter().map(known).collect();
        self.session = Some(session.identity());
        let can_write = !welcome.mirror && !welcome.read_only;
        self.could_write = Some(can_write || self.could_write == Some(true));
        self.epoch = self.epoch.max(session.seen().epoch.0);
        (self.directory, self.buckets) = (welcome.directory, buckets_of(&welcome));
        let slots = blockstore::cache::slots::in_use().into_iter();
        self.cache_slots = slots
            .map(|it| it.into_os_string().into_encoded_bytes())
            .collect();
    }

    /// Whether the previous worker may have left writes.
    pub(crate) fn may_have_written(&self) -> bool {
        !self.read_only && self.could_write != Some(false)
    }

    /// Whether the previous worker used all of these tokens.
    pub(crate) fn has_tokens_of(&self, typed: &[Target]) -> bool {
        typed.iter().all(|target| {
            let token = target.cluster.token();
            self.regions.iter().any(|it| it.token == token.secret())
        })
    }

    /// The clusters that the previous worker knew. They take their tokens from `typed`, which is
    /// what the command line stands for now. If that is empty, they keep theirs.
    pub(crate) fn regions(
        &self,
        typed: &[Target],
        options: &ClusterOptions,
    ) -> Outcome<Vec<Region>> {
        let region = |(index, known): (usize, &KnownRegion)| {
            let typed = typed.get(index).or(typed.first()).map(|it| &it.cluster);
            let cluster = match typed {
                // This one also keeps the addresses of a saved name up to date.
                Some(typed) if known.given.iter().all(|it| typed.peers().contains(it)) => {
                    typed.clone()
                }
                Some(typed) => Cluster::new(known.given.clone(), typed.token(), options.clone()),
                None => {
                    let token = Token::new(&known.token).map_err(Failure::from);
                    Cluster::new(
                        known.given.clone(),
                        token.while_("keep the access token")?,
                        options.clone(),
                    )
                }
            };
            cluster.recall(known.first.clone(), &known.learned);
            let volume = known.volume.clone();
            Ok(Region { cluster, volume })
        };
        self.regions.iter().enumerate().map(region).collect()
    }

    /// Errors: the kernel's inode numbers would mean something else in this session.
    pub(crate) fn check_same_tree(&self, welcome: &v1::Welcome) -> Outcome {
        if !buckets_of(welcome)
            .iter()
            .any(|uuid| self.buckets.contains(uuid))
        {
            return Err(
                Failure::new("the cluster now has another volume of this name")
                    .hint("unmount and mount again"),
            );
        }
        if welcome.directory != self.directory {
            return Err(Failure::new(
                "the access token is for another directory than the mounted one",
            )
            .hint("unmount and mount again"));
        }
        Ok(())
    }

    /// Errors: the token demands restrictions that the kernel does not enforce for this mount.
    pub(crate) fn check_flags(&self, welcome: &v1::Welcome) -> Outcome {
        let each = |it: v1::MountFlags| [it.no_dev, it.no_suid, it.no_exec];
        let mounted = each(self.flags.unwrap_or_default());
        let demanded = each(welcome.flags.unwrap_or_default());
        if demanded
            .into_iter()
            .zip(mounted)
            .any(|(demanded, mounted)| demanded && !mounted)
        {
            return Err(Failure::new(
                "the access token requires noexec, nosuid or nodev, and the mount lacks it",
            )
            .hint("unmount and mount again"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_release_may_add_fields_but_a_higher_version_is_rejected() {
        let of_version = |version| Identity {
            version,
            root: 7,
            ..Identity::default()
        };
        let mut bytes = of_version(STATE_VERSION).encode_to_vec();
        // Field 1000, which holds the number 1.
        bytes.extend([0xc0, 0x3e, 1]);
        assert_eq!(Identity::read(&bytes).unwrap().root, 7);
        let rejected = Identity::read(&of_version(STATE_VERSION + 1).encode_to_vec());
        assert!(
            rejected
                .unwrap_err()
                .hint_text()
                .unwrap()
                .contains("mount again")
        );
    }
}
