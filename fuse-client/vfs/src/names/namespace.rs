//! Names: lookup, create, link, unlink, rename, symlinks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::NAME_BYTES_MAX;
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, FileKind};
use meta_client::ClientError;

use super::Names;
use crate::cache::meta_cache::{Found, PREFETCH_ENTRIES};
use crate::cancel;
use crate::context::{Changed, next_cookie};
use crate::errno::{Errno, FsResult};
use crate::types::{Caller, Entry};

pub use crate::types::NewNode;

/// What a lookup found.
#[derive(Clone, Copy, Debug)]
pub enum Looked {
    /// The name exists.
    Found(Entry),
    /// It does not.
    Absent,
}

fn check_name(name: &[u8]) -> FsResult<&[u8]> {
    match name.len() {
        0..=NAME_BYTES_MAX => Ok(name),
        _ => Err(Errno::NAMETOOLONG),
    }
}

impl Names {
    pub(crate) async fn lookup(self: &Arc<Self>, parent: u64, name: &[u8]) -> FsResult<Looked> {
        check_name(name)?;
        let cache = &self.cx.coherence.cache;
        let generation = cache.generation();
        if let Some(deferral) = &self.outbox.deferral
            && let Some(looked) = deferral.names.lookup(self, parent, name).await?
        {
            return Ok(looked);
        }
        let mut is_missed_again = false;
        if self.cx.trusted() {
            // Before the look: what has changed up to there is known to the cache by now.
            let before = self.cx.coherence.local(parent).at;
            let mut found = cache.lookup(parent, name);
            if found == (Found::Unknown { prefetch: None })
                && self.fetch_listed_attrs(parent, name).await
            {
                found = cache.lookup(parent, name);
            }
            match found {
                Found::Attr(attr, at) => {
                    self.cx.metrics.cache_hits.inc();
                    let local = self.cx.coherence.local(attr.ino).attr;
                    let (attr, at) = local.map_or((attr, at), |it| (it, at.max(before)));
                    return Ok(Looked::Found(self.cx.entry(attr, at, generation)));
                }
                _ if self.cx.session.load().is_missing(Ino(parent), name) => {
                    self.cx.metrics.cache_hits.inc();
                    return Ok(Looked::Absent);
                }
                Found::Unknown {
                    prefetch: Some(after),
                } => self.prefetch(parent, after),
                // Without a read lease, another mount that has made it does not wait until we know.
                Found::Absent(_) => is_missed_again = true,
                Found::Unknown { prefetch: None } => {}
            }
        }
        self.cx.metrics.cache_misses.inc();
        let name = Bytes::copy_from_slice(name);
        let found = self.cx.ask(|session| {
            let name = name.clone();
            async move {
                // The first miss of a name is usually followed by its creation.
                match is_missed_again {
                    true => session.lookup_and_lease(Ino(parent), name).await,
                    false => session.try_lookup(Ino(parent), name).await,
                }
            }
        });
        let (attr, at) = match found.await {
            // Nothing is in a directory that was removed while a program works there.
            Err(ClientError::Verdict(FsError::Stale)) if self.nameless(parent).is_some() => {
                return Ok(Looked::Absent);
            }
            found => found?,
        };
        let Some(attr) = attr else {
            cache.put_name(generation, parent, &name, 0, at);
            return Ok(Looked::Absent);
        };
        self.cx.saw(generation, &attr, at);
        cache.put_name(generation, parent, &name, attr.ino, at);
        Ok(Looked::Found(self.cx.entry(attr, at, generation)))
    }

    /// Fetches a page of attributes if `name` was listed without them. Returns whether it has.
    async fn fetch_listed_attrs(&self, parent: u64, name: &[u8]) -> bool {
        let (generation, session) = (self.cx.generation(), self.cx.session());
        let Some(after) = self.cx.coherence.cache.take_bare_page(parent, name) else {
            return false;
        };
        let page = session.list_and_lease(Ino(parent), after, PREFETCH_ENTRIES, true);
        match page.await {
            Ok((page, at)) => {
                self.cx.keep_page(generation, parent, &page, at);
                self.cx.trusted()
            }
            // The lookup asks by itself.
            Err(error) => {
                tracing::debug!(parent, %error, "cannot prefetch a directory");
                false
            }
        }
    }

    /// Fetches a page of a directory into the cache, in the background.
    fn prefetch(self: &Arc<Self>, parent: u64, after: u64) {
        self.cx.coherence.cache.prefetch_begins();
        let names = self.clone();
        self.cx.runtime.spawn_boxed(async move {
            let cache = &names.cx.coherence.cache;
            let generation = cache.generation();
            let session = names.cx.session();
            let page = session.list_and_lease(Ino(parent), after, PREFETCH_ENTRIES, true);
            let next = match page.await {
                Ok((page, at)) => {
                    names.cx.keep_page(generation, parent, &page, at);
                    cache.prefetch_brought(parent, &page.entries);
                    names.expect_opens(parent, after, &page);
                    next_cookie(&page)
                }
                Err(error) => {
                    tracing::debug!(parent, %error, "cannot prefetch a directory");
                    cache.prefetch_brought(parent, &[]);
                    None
                }
            };
            cache.prefetched(parent, next);
        });
    }

    /// This mount made `name` in `parent` be `ino` (0: nothing).
    pub(crate) fn named(&self, changed: &Changed, parent: u64, name: &Bytes, ino: u64) {
        let (coherence, at) = (&self.cx.coherence, changed.at);
        let cache = &coherence.cache;
        cache.put_name(changed.generation, parent, name, ino, at);
        coherence.name_changed(parent, Some(name), at);
    }

    /// Makes an inode; `exclusive`: an existing name is refused, otherwise an existing regular file is returned. Second part:
    /// whether it was made; third: the room that its quotas leave, if any limits it. `open`: it is open at the server afterwards, made or not.
    pub(crate) async fn make(
        &self,
        parent: u64,
        name: &[u8],
        node: NewNode,
        exclusive: bool,
        open: bool,
        caller: Caller,
    ) -> FsResult<(Entry, bool, Option<u64>)> {
        self.cx.writable()?;
        let name = Bytes::copy_from_slice(check_name(name)?);
        if let Some(deferral) = &self.outbox.deferral
            && let Some(entry) = (deferral.names)
                .create((parent, &name), &node, (exclusive, open), caller)
                .await?
        {
            return Ok((entry, true, None));
        }
        self.lease_if_busy(parent).await;
        let create = v1::Create {
            exclusive,
            ..node.to_wire(parent, &name)
        };
        let session = self.cx.session();
        let changed = match self.propose_create(create.clone(), open, caller).await {
            Err(errno) if self.outbox.fits_soon(errno, parent, caller).await => {
                self.propose_create(create, open, caller).await?
            }
            changed => changed?,
        };
        let entry = changed.entry(&self.cx)?;
        self.named(&changed, parent, &name, entry.attr.ino);
        if node.kind == FileKind::Directory {
            let (cache, at) = (&self.cx.coherence.cache, changed.at);
            cache.put_new_directory(changed.generation, entry.attr.ino, at);
            if let Some(deferral) = &self.outbox.deferral {
                deferral
                    .names
                    .directory_made(&session, &entry.attr, &changed);
            }
        }
        Ok((entry, changed.reply.created, changed.reply.quota_room))
    }

    async fn propose_create(
        &self,
        create: v1::Create,
        open: bool,
        caller: Caller,
    ) -> FsResult<Changed> {
        if !open {
            return self.outbox.mutate(caller, Op::Create(create)).await;
        }
        self.outbox.create_open(None, caller, create).await
    }

    pub(crate) async fn unlink(
        self: &Arc<Self>,
        parent: u64,
        name: &[u8],
        directory: bool,
        caller: Caller,
    ) -> FsResult<()> {
        self.cx.writable()?;
        let name = Bytes::copy_from_slice(check_name(name)?);
        let checked = self.check_sticky(&[(parent, &name)], caller).await?;
        self.cx.coherence.kernel_unlinks((parent, &name));
        let op = v1::Unlink {
            parent,
            name: name.clone(),
            directory,
        };
        if let Some(deferral) = &self.outbox.deferral
            && deferral.names.unlink(&op, caller).await?
        {
            return Ok(());
        }
        let removable = self.check_removable(parent, &name);
        let removal = self.outbox.mutate_if(checked, Op::Unlink(op), removable);
        let changed = self.keeping((parent, &name), removal).await?;
        self.named(&changed, parent, &name, 0);
        if changed.reply.orphaned
            && let Some(attr) = &changed.reply.attr
        {
            self.data.orphaned(attr.ino);
        } else if let Some(attr) = &changed.reply.attr
            && !changed.reply.forget.is_empty()
        {
            self.data.trashed(attr.ino);
        }
        Ok(())
    }

    #[inline(never)]
    pub(crate) fn rename<'a>(
        self: &'a Arc<Self>,
        (parent, name): (u64, &'a [u8]),
        (new_parent, new_name): (u64, &'a [u8]),
        no_replace: bool,
        exchange: bool,
        caller: Caller,
    ) -> BoxFuture<'a, FsResult<()>> {
        Box::pin(async move {
            self.cx.writable()?;
            let name = Bytes::copy_from_slice(check_name(name)?);
            let new_name = Bytes::copy_from_slice(check_name(new_name)?);
            let (from, to) = ((parent, &name[..]), (new_parent, &new_name[..]));
            let checked = self.check_sticky(&[from, to], caller).await?;
            self.cx.coherence.kernel_unlinks(to);
            let told = || self.cx.coherence.kernel_renamed(from, to, exchange);
            let rename = v1::Rename {
                parent,
                name: name.clone(),
                new_parent,
                new_name: new_name.clone(),
                no_replace,
                exchange,
            };
            if let Some(deferral) = &self.outbox.deferral
                && deferral.names.rename(self, &rename, caller).await?
            {
                told();
                return Ok(());
            }
            for name in [from].into_iter().chain(exchange.then_some(to)) {
                if let Some(published) = self.to_publish(name).await? {
                    self.commit_published(&published).await?;
                }
            }
            // The upload runs to its end, which may be long after the caller was killed.
            cancel::check()?;
            let op = Op::Rename(rename);
            let complete = async {
                if exchange {
                    self.check_complete(to).await?;
                }
                self.check_complete(from).await
            };
            let renaming = self.outbox.mutate_if(checked, op, complete);
            let changed = self.keeping(to, renaming).await?;
            told();
            let reply = &changed.reply;
            let moved = reply.attr.ok_or(Errno::IO)?;
            match (&reply.replaced, exchange) {
                (Some(other), true) => self.named(&changed, parent, &name, other.ino),
                // Without a replaced inode an exchange was one of two names of the same inode.
                (None, true) => self.named(&changed, parent, &name, moved.ino),
                // It may have been a rename between two names of one inode, which does nothing.
                (None, false) if moved.kind() != FileKind::Directory && moved.nlink > 1 => {
                    let coherence = &self.cx.coherence;
                    coherence.cache.name_changed(parent, &name, changed.at);
                    coherence.name_changed(parent, Some(&name), changed.at);
                }
                (_, false) => self.named(&changed, parent, &name, 0),
            }
            self.named(&changed, new_parent, &new_name, moved.ino);
            if reply.orphaned
                && let Some(replaced) = &reply.replaced
            {
                self.data.orphaned(replaced.ino);
            } else if let Some(replaced) = &reply.replaced
                && !reply.forget.is_empty()
            {
                self.data.trashed(replaced.ino);
            }
            Ok(())
        })
    }

    #[inline(never)]
    pub(crate) fn link<'a>(
        &'a self,
        ino: u64,
        parent: u64,
        name: &'a [u8],
        caller: Caller,
    ) -> BoxFuture<'a, FsResult<Entry>> {
        Box::pin(async move {
            let name = Bytes::copy_from_slice(check_name(name)?);
            if let Some(inode) = self.cx.coherence.inodes.get(ino) {
                inode.is_linked.store(true, Ordering::Relaxed);
            }
            let link = v1::Link {
                ino,
                parent,
                name: name.clone(),
            };
            if let Some(deferral) = &self.outbox.deferral
                && let Some(entry) = deferral.names.link(self, &link, caller).await?
            {
                return Ok(entry);
            }
            let op = Op::Link(link);
            // The delegation of the file's directory has been returned by then, so no later close can
            // rely on it. It would not protect readers who use the new name.
            let changed = self
                .outbox
                .mutate_if(caller.into(), op, self.commit_file(ino))
                .await?;
            self.named(&changed, parent, &name, ino);
            changed.entry(&self.cx)
        })
    }

    pub(crate) async fn read_link(self: &Arc<Self>, ino: u64) -> FsResult<Bytes> {
        if let Some(target) = self.cx.coherence.dentries.pins.target(ino) {
            return Ok(target);
        }
        self.outbox.settled(&[ino]).await?;
        // The kernel asks once, and keeps the answer.
        self.touch_atime(ino, &AtomicBool::default());
        match self.cx.session().read_link(Ino(ino)).await {
            Err(ClientError::Verdict(FsError::NotFound)) => Err(Errno::STALE),
            answer => Ok(answer?),
        }
    }

    pub(crate) async fn stat_fs(&self, ino: u64) -> FsResult<v1::StatFsReply> {
        Ok(self.cx.session().stat_fs(Ino(ino)).await?)
    }
}
