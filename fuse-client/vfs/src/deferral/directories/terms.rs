//! Keeps deferred operations within the terms of their delegations, so that the cluster accepts
//! them unchanged; see `docs/design/delegation-terms.md`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use heliofs_proto::limits::{NAME_BYTES_MAX, SCOPE_UNLIMITED};
use heliofs_proto::v1::{self, AttrFlag, FileKind, change::Op};

use super::{Plan, State};
use crate::types::AttrChange;

#[cfg(test)]
mod tests;

/// Inodes that are requested at once. The cluster grants fewer near a limit.
const SPARE_INODES: u64 = 4096;

/// Unused inodes are returned after this time, and a denied request is not repeated before.
const SPARE_LIFETIME: Duration = Duration::from_secs(1);

/// The trash puts two inode numbers and two dashes in front of a name, and cuts what is too long.
const TRASH_NAME_BYTES_MAX: usize = NAME_BYTES_MAX - 42;

/// A user and a group.
type Owner = (u32, u32);

/// The scope of a directory, and the owner if owners have quotas.
type Key = (u64, Option<Owner>);

/// The outcome of a request for inodes.
#[derive(Clone, Copy, Debug)]
struct Allowance {
    /// The scope of the reservation.
    scope: u64,
    inodes: Inodes,
}

#[derive(Clone, Copy, Debug)]
enum Inodes {
    Unlimited,
    Spare { left: u64, until: Instant },
    Denied { until: Instant },
}

/// What the mount knows of the terms that all directories share, and its reserved inodes.
#[derive(Debug, Default)]
pub(super) struct Limits {
    volume: v1::Terms,
    allowances: BTreeMap<Key, Allowance>,
    /// The directory and owner of a create that waits for a reservation.
    wanted: Option<(u64, Owner)>,
    /// When to return unused inodes, if the cluster may have reserved any.
    return_at: Option<Instant>,
}

impl Limits {
    /// Starts over in a new session, in which a request may already have reserved inodes.
    pub(super) fn reset(&mut self) {
        *self = Self {
            return_at: self.return_at,
            ..Self::default()
        };
    }
}

/// A `Reserve` that is due. No batch may be in flight from its making to its outcome.
#[derive(Debug)]
pub(crate) struct InodeRequest {
    pub(crate) op: v1::Reserve,
    pub(crate) owner: Owner,
    /// `None` if it only returns inodes.
    key: Option<Key>,
    version: u64,
}

/// Applies the directory's default ACL to a new inode, or else the umask, as `meta-core` does.
pub(super) fn inherit_permissions(attr: &mut v1::Attr, terms: &v1::Terms, umask: u32) {
    attr.mode &= !0o777 | terms.default_acl_mode.unwrap_or(!umask);
    let inherits_default = terms.default_acl_mode.is_some() && attr.kind() == FileKind::Directory;
    if terms.default_acl_extended || inherits_default {
        attr.flags |= AttrFlag::Xattr as u32 | AttrFlag::Acl as u32;
    }
}

impl State {
    pub(super) fn terms_of(&self, directory: u64) -> v1::Terms {
        let directory = self.directories.get(&directory);
        directory.map(|it| it.terms).unwrap_or_default()
    }

    /// Takes in the terms of a reply, and returns whether they are current. A later version gives
    /// all directories back, so wake the task that does that.
    pub(crate) fn saw_terms(&mut self, terms: Option<v1::Terms>) -> bool {
        let (terms, known) = (terms.unwrap_or_default(), self.limits.volume);
        if terms.version > known.version {
            self.limits.allowances.clear();
            self.suspend();
        }
        let is_current = terms.version >= known.version;
        if is_current {
            self.limits.volume = terms;
        }
        is_current
    }

    fn key(&self, directory: u64, owner: Owner) -> Key {
        let terms = self.terms_of(directory);
        (terms.scope, terms.owner_quotas.then_some(owner))
    }

    /// Takes an inode for a create, and returns the scope to name in it, or what to do instead.
    pub(super) fn claim_inode<T>(
        &mut self,
        directory: u64,
        owner: Owner,
        now: Instant,
    ) -> Result<u64, Plan<T>> {
        if !self.terms_of(directory).reserves_inodes {
            return Ok(SCOPE_UNLIMITED);
        }
        let key = self.key(directory, owner);
        if let Some(allowance) = self.limits.allowances.get_mut(&key) {
            match &mut allowance.inodes {
                Inodes::Unlimited => return Ok(SCOPE_UNLIMITED),
                Inodes::Spare { left, until } if *left > 0 && now < *until => {
                    *left -= 1;
                    return Ok(allowance.scope);
                }
                Inodes::Denied { until } if now < *until => return Err(Plan::Usual),
                Inodes::Spare { .. } | Inodes::Denied { .. } => {}
            }
        }
        self.limits.wanted.get_or_insert((directory, owner));
        Err(Plan::Wait)
    }

    /// When [`State::inode_request`] has something to return.
    pub(crate) fn inodes_due(&self) -> Option<Instant> {
        // A request that waits for its directory returns them, too.
        self.limits
            .return_at
            .filter(|_| self.limits.wanted.is_none())
    }

    /// Has the inodes returned that an earlier process of this session reserved.
    pub(crate) fn return_inodes_at(&mut self, at: Instant) {
        self.limits.return_at = Some(at);
    }

    /// The request to send now, if any. Its outcome goes to [`State::inodes_granted`].
    pub(crate) fn inode_request(&mut self, now: Instant) -> Option<InodeRequest> {
        let wanted = self.limits.wanted.filter(|(it, _)| self.is_leased(*it));
        self.limits.wanted = wanted;
        if let Some((directory, _)) = wanted
            && self.known(directory).is_some_and(|attr| attr.data_seq == 0)
        {
            // The cluster does not have the directory yet.
            self.queue.hurry();
            return None;
        }
        if wanted.is_none() && self.limits.return_at.is_none_or(|at| now < at) {
            return None;
        }
        let key = wanted.map(|(directory, owner)| self.key(directory, owner));
        let (directory, owner) = wanted.unwrap_or_default();
        let op = v1::Reserve {
            keep: self.inodes_in_use(now),
            ino: directory,
            spare_inodes: SPARE_INODES,
            keeps_bytes: true,
            for_creates: true,
            ..v1::Reserve::default()
        };
        let version = self.limits.volume.version;
        Some(InodeRequest {
            op,
            owner,
            key,
            version,
        })
    }

    /// The inodes of queued creates, and the spare ones that have not expired.
    fn inodes_in_use(&mut self, now: Instant) -> Vec<v1::Kept> {
        let mut in_use: BTreeMap<u64, u64> = BTreeMap::new();
        self.limits.allowances.retain(|_, it| match it.inodes {
            Inodes::Unlimited => true,
            Inodes::Spare { left, until } if now < until => {
                *in_use.entry(it.scope).or_default() += left;
                true
            }
            Inodes::Spare { until, .. } | Inodes::Denied { until } => now < until,
        });
        for queued in self.queue.deferred() {
            if let Some(Op::Create(op)) = &queued.change.op
                && let Some(scope) = op.reservation.filter(|it| *it != SCOPE_UNLIMITED)
            {
                *in_use.entry(scope).or_default() += 1;
            }
        }
        in_use.retain(|_, inodes| *inodes > 0);
        let kept = |(scope, inodes)| v1::Kept {
            scope,
            bytes: 0,
            inodes,
        };
        in_use.into_iter().map(kept).collect()
    }

    /// Takes in the outcome of a request. `None` means that it failed or is unknown.
    pub(crate) fn inodes_granted(
        &mut self,
        request: &InodeRequest,
        reply: Option<&v1::Reply>,
        now: Instant,
    ) {
        let until = now + SPARE_LIFETIME;
        let granted = reply.and_then(|it| it.granted).unwrap_or_default();
        let holds_any = reply.is_none() || granted.inodes > 0 || !request.op.keep.is_empty();
        self.limits.return_at = holds_any.then_some(until);
        let Some(key) = request.key else { return };
        self.limits.wanted = None;
        if let Some(reply) = reply {
            self.saw_terms(reply.terms);
        }
        if request.version != self.limits.volume.version {
            return;
        }
        let held: u64 = request.op.keep.iter().map(|kept| kept.inodes).sum();
        if !granted.unlimited && granted.inodes < held {
            // Queued creates count against what the cluster can spare for the next request.
            self.queue.hurry();
        }
        let inodes = match granted.inodes {
            _ if granted.unlimited => Inodes::Unlimited,
            0 => Inodes::Denied { until },
            left => Inodes::Spare { left, until },
        };
        let scope = reply.map_or(SCOPE_UNLIMITED, |it| it.scope);
        let allowance = Allowance { scope, inodes };
        self.limits.allowances.insert(key, allowance);
    }

    /// The scope in which space for a file of a delegated directory is reserved, if that is known.
    pub(crate) fn scope_of(&self, file: &v1::Attr) -> Option<u64> {
        let directory = self.parent_of(file.ino)?;
        let terms = self.terms_of(directory);
        match self.key(directory, (file.uid, file.gid)) {
            _ if terms.counting => None,
            (scope, None) => Some(scope),
            key => Some(self.limits.allowances.get(&key)?.scope),
        }
    }

    /// Whether a file can move between two directories without crossing a quota or an enclosure.
    pub(super) fn may_move(&self, from: u64, to: u64) -> bool {
        let (old, new) = (self.terms_of(from), self.terms_of(to));
        let is_alike = (old.scope, old.enclosure) == (new.scope, new.enclosure);
        from == to || is_alike && !old.counting && !new.counting
    }

    /// The leader records a name that the trash has to cut, but only for a synchronous removal.
    pub(super) fn may_remove(&self, name: &[u8]) -> bool {
        self.limits.volume.trash == 0 || name.len() <= TRASH_NAME_BYTES_MAX
    }

    /// The same goes for the name of a file that has another one. But a link that is directly followed
    /// by the removal of the first name is a rename, which the trash does not record.
    pub(super) fn may_remove_link(&self, ino: u64, parent: u64, name: &[u8]) -> bool {
        // The inode records the directory of its link, which must keep a name to cover the file.
        if self.parent_of(ino) != Some(parent) {
            return false;
        }
        self.limits.volume.trash == 0
            || self.last_link.as_ref().is_some_and(|(number, link)| {
                let is_first_name = link.parent != parent || link.name != name;
                *number == self.mark() && link.ino == ino && is_first_name
            })
    }

    /// A new owner's quota may be full.
    pub(super) fn may_set(&self, attr: &v1::Attr, change: &AttrChange) -> bool {
        let keeps_owner = change.uid.is_none_or(|uid| uid == attr.uid)
            && change.gid.is_none_or(|gid| gid == attr.gid);
        keeps_owner || !self.limits.volume.owner_quotas
    }

    /// Whether an access ACL has yet to follow a deferred change of the mode.
    pub(crate) fn has_pending_chmod(&self, ino: u64) -> bool {
        self.is_pending(ino)
            && self.queue.deferred().any(|queued| {
                matches!(&queued.change.op, Some(Op::SetAttr(op)) if op.ino == ino && op.mode.is_some())
            })
    }

    /// The directory that gains entries by queued removals, if there are any, and the last of them.
    pub(crate) fn pending_trash(&self) -> Option<(Ino, u64)> {
        let trash = self.limits.volume.trash;
        (trash != 0 && !self.queue.is_done_up_to(self.last_removal))
            .then_some((Ino(trash), self.last_removal))
    }
}
