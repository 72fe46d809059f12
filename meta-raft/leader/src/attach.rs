//! A session begins or comes back, and its stream is set up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::{Position, SessionId, VolumeId};
use heliofs_proto::limits::WIRE_VERSION;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::{Corruption, View, query};
use tonic::Status;

use crate::confined::Confined;
use crate::hub::VolumeSessions;
use crate::outbox::{Frames, Outbox, Outgoing, outbox};
use crate::stream::SessionStream;
use crate::volume_state::ClientFacts;
use crate::{Caller, Leader, ProposeError, status};

/// What a client sends; an error: the stream broke.
pub type Inbound = BoxStream<'static, Result<v1::ClientFrame, Status>>;

/// A client says hello at once.
const HELLO_WAIT: Duration = Duration::from_secs(10);

/// A new leader applies what it has before it serves; clients would only come back to it if it sent them away.
const REIGN_WAIT: Duration = Duration::from_secs(5);

impl Leader {
    /// Waits until this node leads with its soft state in place; returns the term.
    async fn term(&self) -> Result<u64, Status> {
        let mut leadership = self.leadership.clone();
        let mut reign = self.hub.reign();
        let leads = async {
            loop {
                let now = leadership.borrow_and_update().clone();
                let Some(leading) = now.leading() else {
                    return Err(status::not_leader(now.other_leader()));
                };
                if *reign.borrow_and_update() == Some(leading) {
                    return Ok(leading);
                }
                let gone = tokio::select! {
                    changed = leadership.changed() => changed.is_err(),
                    changed = reign.changed() => changed.is_err(),
                };
                if gone {
                    return Err(Status::unavailable("the node is stopping"));
                }
            }
        };
        let late = "this node was just elected and is not ready yet; try again";
        let waited = tokio::time::timeout(REIGN_WAIT, leads).await;
        waited.unwrap_or_else(|_| Err(Status::unavailable(late)))
    }

    /// Begins a session: it exists in the records before the client hears of it.
    async fn begin(&self, volume: &VolumeSessions, cluster_id: u32) -> Result<v1::Reply, Status> {
        let begin = Op::SessionBegin(v1::SessionBegin { cluster_id });
        let proposed = self.node.propose(volume.id, begin).await;
        let reply = proposed.map_err(|error| match error {
            // A session that nobody heard of expires, so another try is safe.
            ProposeError::Unknown => Status::unavailable(error.to_string()),
            ProposeError::NotLeader { .. } | ProposeError::Fatal(_) | ProposeError::Fenced(_) => {
                status::propose(error)
            }
        })?;
        match reply.error() {
            FsError::None => Ok(reply),
            error => Err(Status::unavailable(format!(
                "cannot start the session: {error:?}"
            ))),
        }
    }

    /// Ends a session that is marked as ending, without waiting for that.
    fn spawn_end(self: &Arc<Self>, volume: Arc<VolumeSessions>, session: u64) {
        let leader = Arc::clone(self);
        spawn_boxed(async move { leader.end_session(&volume, session).await });
    }

    /// Reads the records. If they are damaged the node stops; `reading` says what was read.
    fn read<T>(
        &self,
        reading: &str,
        read: impl FnOnce(&&dyn View) -> Result<T, Corruption>,
    ) -> Result<T, Status> {
        let found = self.records().snapshot_view(read);
        found.map_err(|found| status::corrupt(&self.damage, reading, &found))
    }

    async fn exists(&self, volume: VolumeId, session: u64) -> Result<bool, Status> {
        self.node.linearizable().await.map_err(status::read)?;
        Ok(self.passed_over(volume, session)?.is_some())
    }

    /// See [`query::passed_over`].
    fn passed_over(&self, volume: VolumeId, session: u64) -> Result<Option<u64>, Status> {
        let session = SessionId(session);
        self.read("a session", |view| {
            query::passed_over(view, volume, session)
        })
    }

    /// Whether a later epoch began without what was there up to `seen`, or the nodes were restored
    /// from an earlier image. It follows a linearizable read.
    fn has_lost(&self, volume: VolumeId, seen: Position) -> Result<bool, Status> {
        let head = self.read("a volume's epochs", |view| query::head(view, volume))?;
        Ok(head.is_some_and(|head| {
            seen > head.position || query::abandoned_at(&head.epochs, seen).is_some()
        }))
    }

    /// Without `peers`.
    fn welcome(
        &self,
        volume: &v1::Volume,
        session: u64,
        term: u64,
        caller: &dyn Caller,
    ) -> Result<v1::Welcome, Status> {
        let id = VolumeId(volume.id);
        let settings = self.read("a volume's settings", |view| query::settings(view, id))?;
        let volume = caller.rights().disclose(volume.clone());
        let timings = self.hub.timings();
        Ok(v1::Welcome {
            session,
            volume_id: volume.id,
            storage: volume.storage.clone(),
            settings,
            lease_ms: timings.lease.as_millis() as u64,
            session_timeout_ms: timings.timeout.as_millis() as u64,
            cluster_id: self.records().cluster_id().map_or(0, |id| id.0),
            peers: Vec::new(),
            began: None,
            node: self.id.0,
            term,
            // Known when its stream is tied to it.
            late: false,
            passed_over: self.passed_over(id, session)?.unwrap_or(0),
            mirror: volume.mirror.is_some(),
            prefix: match &volume.mirror {
                Some(mirror) => mirror.prefix.clone(),
                None if volume.prefix.is_empty() => volume.name.clone(),
                None => volume.prefix.clone(),
            },
            second: volume.second.clone(),
            read_only: caller.rights().read_only || volume.is_drill(),
            flags: Some(caller.rights().flags),
            proof: caller.proof(id, session),
            directory: caller.rights().directory.map_or(0, |directory| directory.0),
            // A stream that may write gets its allowance when the frame leaves.
            inline_limit: Some(0),
            keeps_removed: true,
        })
    }

    /// Serves a client's stream, which begins with a hello, until either side ends it. Returns what is sent back.
    ///
    /// Errors: this node does not lead, or the caller can't have that volume.
    pub async fn attach(
        self: &Arc<Self>,
        caller: Box<dyn Caller>,
        mut inbound: Inbound,
    ) -> Result<Frames, Status> {
        let rights = caller.rights();
        let mut hello = hello(&mut inbound).await?;
        let term = self.term().await?;
        // What the caller may not see is not there for him.
        let is_meant = |it: &v1::Volume| it.name == hello.volume && rights.sees(VolumeId(it.id));
        let record = self.records().volumes().into_iter().find(is_meant);
        let record = record.ok_or_else(|| {
            Status::not_found(format!("no volume `{}` in this cluster", hello.volume))
        })?;
        let mirror = record.mirror.as_ref();
        // Until a recovery has begun its epoch, nothing shows which commits a client has lost.
        if record.is_left_over()
            || mirror.is_some_and(|mirror| mirror.state() == v1::MirrorState::Loading)
        {
            return Err(Status::unavailable(format!(
                "volume `{}` is a mirror that is being loaded",
                hello.volume
            )));
        }
        let asks = rights.read_only || rights.flags != v1::MountFlags::default();
        if asks && !hello.heeds_flags && !hello.short_lived {
            return Err(Status::invalid_argument(format!(
                "the token `{}` requires a read-only mount, noexec, nosuid or nodev, which this \
                 mount's release cannot enforce: upgrade it",
                caller.name()
            )));
        }
        caller.check_directory(&hello)?;
        if rights.read_only {
            // It was never granted any.
            hello.leases.clear();
            hello.directories.clear();
        }
        if rights.read_only || hello.read_only {
            (hello.holds_files, hello.holds_directories) = (false, false);
            hello.flushes_files = false;
        }
        let volume = self
            .hub
            .volume(VolumeId(record.id))
            .map_err(|found| status::corrupt(&self.damage, "a volume's sessions", &found))?
            .ok_or_else(|| status::not_leader(self.leadership.borrow().other_leader()))?;
        if !volume.is_of(&record) {
            // In what is about to go, those who come back with the volume are not known.
            return Err(Status::unavailable(format!(
                "the sessions of volume `{}` are being reset; try again",
                hello.volume
            )));
        }
        let unformed = || Status::unavailable("the cluster has not been formed yet");
        let cluster = self.records().cluster_id().ok_or_else(unformed)?;
        // Once the volume is written here, what others wrote here is to be seen, whatever its source's bucket alone has.
        let is_pinned = hello.complete && mirror.is_some() && record.second.is_some();
        if is_pinned && self.records().copies_on_demand(volume.id) {
            return Err(Status::invalid_argument(format!(
                "--mirror-read complete needs every object in the replica bucket, but `{}` copies \
                 on demand: omit the option, or run `heliofs mirror bucket --copy all`",
                hello.volume
            )));
        }
        let confined = rights.directory.map(|directory| {
            let (records, damage) = (Arc::clone(self.hub.records()), self.damage.clone());
            let pins = is_pinned.then(|| Arc::clone(&volume));
            Confined::new(records, damage, volume.id, directory)
                .pinned(pins)
                .deferring(hello.holds_directories)
        });
        if let Some(confined) = &confined {
            confined.greet(&mut hello);
        }
        let newcomer = volume.newcomers.admit(hello.nonce)?;
        let mut began = None;
        let session = match hello.session {
            resumed if resumed != 0 && !caller.may_resume(volume.id, resumed, &hello.proof) => {
                return Ok(ended());
            }
            new_or_known if mirror.is_some() => {
                let id = SessionId(new_or_known);
                // Of those who came along with an earlier promotion and wait for the next one the session goes on.
                let handed_over = mirror.is_some_and(v1::MirrorOf::was_handed_over);
                if new_or_known != 0 && id.cluster() != cluster && !handed_over {
                    return Ok(ended());
                }
                volume.admit_to_mirror(cluster, term, new_or_known)
            }
            0 => {
                let reply = self.begin(&volume, cluster.0).await?;
                began = reply.position;
                reply.value
            }
            resumed if self.exists(volume.id, resumed).await? => {
                let seen = hello.seen.map(Position::from).unwrap_or_default();
                if self.has_lost(volume.id, seen)? {
                    tracing::warn!(
                        session = resumed, volume = hello.volume, host = hello.host, mount_point = hello.mount_point, %seen,
                        "a reconnecting mount saw changes that the volume has lost; it starts a \
                         new session"
                    );
                    // The volume may have lost this session's beginning too, and given its id to
                    // another client since.
                    let user = volume.soft().facts(resumed);
                    let is_reused =
                        !user.host.is_empty() && (&user.host, user.pid) != (&hello.host, hello.pid);
                    if !is_reused && volume.soft().begin_end(resumed) {
                        self.spawn_end(volume, resumed);
                    }
                    return Ok(ended());
                }
                resumed
            }
            _ => return Ok(ended()),
        };
        let mut peers = self.node.peers();
        let welcome = v1::Welcome {
            peers: peers.next().await.unwrap_or_default(),
            began,
            ..self.welcome(&record, session, term, &*caller)?
        };
        let stored = self.read("a volume's inline charge", |view| {
            query::inline_charge(view, volume.id)
        })?;
        let (mut outbox, frames) = outbox();
        let frames = frames.confined(confined.clone());
        if hello.confirms_names {
            outbox = outbox.confirming(self.hub.timings().lease);
        }
        if is_pinned {
            let pin = volume.soft().pin().ok_or_else(|| {
                Status::unavailable(format!(
                    "the replica bucket is not yet complete up to any position of `{}`; see \
                     `heliofs mirror status`, or mount with --mirror-read latest",
                    hello.volume
                ))
            })?;
            outbox = outbox.pinned(pin.position());
        }
        let Some(stream) = self.attach_stream(&volume, &hello, welcome, &outbox, caller.name())?
        else {
            return Ok(ended());
        };
        let read_only = hello.read_only || mirror.is_some() || rights.read_only;
        let is_encrypted = record
            .storage
            .as_ref()
            .is_some_and(|it| it.encryption.is_some());
        let allowances = self.hub.allowances();
        let account = (!read_only).then(|| allowances.open(stream, &volume, is_encrypted, stored));
        let frames = frames.granting(account.clone());
        let stream = SessionStream {
            leader: Arc::clone(self),
            volume,
            session,
            stream,
            outbox,
            account,
            read_only,
            asks_again: hello.asks_again,
            rights: rights.clone(),
            confined,
            postponed: Default::default(),
        };
        tracing::debug!(session, volume = %hello.volume, host = %hello.host, "a session attached");
        spawn_boxed(async move {
            Arc::new(stream).run(inbound, peers, caller).await;
            drop(newcomer);
        });
        Ok(frames)
    }

    /// Welcomes the session, ties the stream to it and takes over what it re-asserts. `None`: the session ended meanwhile.
    ///
    /// Errors: the session has attached since it said this hello.
    fn attach_stream(
        self: &Arc<Self>,
        volume: &Arc<VolumeSessions>,
        hello: &v1::Hello,
        mut welcome: v1::Welcome,
        outbox: &Outbox,
        token: &str,
    ) -> Result<Option<u64>, Status> {
        let session = welcome.session;
        let lease = self.hub.timings().lease;
        let facts = ClientFacts {
            host: hello.host.clone(),
            mount_point: hello.mount_point.clone(),
            build: hello.build.clone(),
            pid: hello.pid,
            takes_leases: hello.holds_files,
            takes_directories: hello.holds_directories && !hello.takes_leases,
            lacks_versions: hello.takes_directories || hello.takes_leases,
            attempt: hello.attempt,
            stores_when_asked: hello.stores_when_asked,
            token: token.to_owned(),
            proxies: hello.proxies.clone(),
        };
        let locks: Vec<v1::Lock> = hello.locks.iter().filter_map(|held| held.lock).collect();
        let stream = self.hub.next_stream();
        let now = Instant::now();
        let wake = {
            let mut soft = volume.soft();
            if soft.is_outdated(session, hello.attempt) {
                return Err(Status::unavailable("the session has reconnected since"));
            }
            if soft.sessions.is_evicting(session) {
                return Err(Status::unavailable("the session is being evicted"));
            }
            // Of an earlier release it may name what it has just unlocked.
            if hello.attempt != 0 && soft.has_lost(session, &locks) {
                // Only a session's end tells its programs that they have lost their locks.
                tracing::warn!(
                    session, volume = hello.volume, mount = %facts,
                    "a mount reconnected after its locks were granted to others; it starts a new \
                     session"
                );
                if soft.begin_end(session) {
                    self.spawn_end(Arc::clone(volume), session);
                }
                return Ok(None);
            }
            let late = hello.takes_directories
                && !hello.directories.is_empty()
                && soft.comes_late(session, hello.last_term + 1 < welcome.term, lease, now);
            welcome.late = late;
            welcome.passed_over = welcome
                .passed_over
                .max(soft.delegations.recalls.passed_over(session));
            outbox.send(Outgoing::Welcome(Box::new(welcome)));
            if !soft.attach(session, stream, outbox.clone(), facts, now) {
                return Ok(None);
            }
            soft.sessions
                .set_follows_promotion(session, hello.follows_promotion);
            if hello.reads_encrypted_inline {
                volume.older_sessions.lock().remove(&session);
            } else {
                volume.older_sessions.lock().insert(session);
            }
            if hello.session != 0 {
                soft.follow_all(stream, now + lease);
            }
            let wake = soft.reassert(session, &hello.opens, &locks);
            soft.resume_writing(session, hello, now);
            soft.bring_along(session, hello, late);
            wake.and(soft.settle(session, now))
        };
        volume.returned();
        self.log_notes(volume);
        self.hub.wake(volume, wake);
        Ok(Some(stream))
    }
}

/// The first frame must say hello, in our version.
async fn hello(inbound: &mut Inbound) -> Result<v1::Hello, Status> {
    let first = tokio::time::timeout(HELLO_WAIT, inbound.try_next())
        .await
        .map_err(|_| Status::deadline_exceeded("the client sent no hello message"))??;
    let hello = first
        .and_then(|frame| frame.hello)
        .ok_or_else(|| Status::invalid_argument("the first frame must contain a hello message"))?;
    for (what, text) in [
        ("volume name", &hello.volume),
        ("host name", &hello.host),
        ("mount point", &hello.mount_point),
        ("build", &hello.build),
    ] {
        heliofs_proto::input::check_text(what, text, heliofs_proto::input::TEXT_BYTES_MAX)?;
    }
    if hello.wire_version == WIRE_VERSION {
        Ok(hello)
    } else {
        Err(Status::invalid_argument(format!(
            "the client uses wire version {}, but this node uses {WIRE_VERSION}: install the same \
             release on both",
            hello.wire_version
        )))
    }
}

/// A stream whose only word is that the session is over.
fn ended() -> Frames {
    let (outbox, frames) = outbox();
    outbox.send(Outgoing::SessionEnded);
    frames
}
