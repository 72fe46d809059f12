//! A stream's outgoing queue: what was put first leaves first, many messages per frame.
//!
//! A frame's invalidations come before its responses and its recalls behind them, so an invalidation behind a response starts a
//! new frame, and so does a response behind a recall.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use heliofs_proto::ids::Position;
use heliofs_proto::limits::KERNEL_SLACK;
use heliofs_proto::v1;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::Sleep;
use tonic::Status;

use crate::allowance::Account;
use crate::confined::Confined;

/// A frame is closed when it holds this many bytes: far below the largest gRPC message, above which batching gains nothing.
const FRAME_BYTES_TARGET: usize = 256 << 10;

/// Messages taken from the queue at once.
const DRAIN_MAX: usize = 256;

/// How long invalidations that nobody waits for gather, because each frame wakes its client. A
/// removed file that the client has leased is freed this much later.
const GATHER_FOR: Duration = Duration::from_millis(50);

/// Invalidations held back for a stream that is shown an old position.
const HELD_MAX: usize = 100_000;

/// Above this many waiting invalidations a stream counts as crowded.
const CROWDED: usize = 16 * 1024;

/// Above this many bytes (about) of waiting responses nothing more is asked for by reading frames.
const ROOM_BYTES: usize = 8 << 20;

/// One thing to send.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "most are responses, and a box each would cost more than the room"
)]
pub enum Outgoing {
    /// The first frame.
    Welcome(Box<v1::Welcome>),
    /// An answer.
    Response(v1::Response),
    /// Something that the client must not trust any more.
    Invalidation(v1::Invalidation),
    /// This write lease is to be returned.
    Recall(v1::WriteLease),
    /// Everything that is held back is to be stored: the number of the call.
    Store(u64),
    /// The lease is renewed.
    Pong(u64),
    /// Where the cluster's nodes are now.
    Peers(Vec<String>),
    /// Last: the client finds its leader elsewhere (`host:port`, or empty).
    Moved(String),
    /// Last: the session is over.
    SessionEnded,
    /// Last: ends the stream without a word (the client said bye).
    Close,
}

impl Outgoing {
    /// It has a frame to itself.
    fn is_alone(&self) -> bool {
        matches!(
            self,
            Self::Welcome(_) | Self::Moved(_) | Self::SessionEnded | Self::Close
        )
    }

    /// It may join a frame that holds what was put before it.
    fn may_join(&self, frame: &v1::ServerFrame) -> bool {
        match self {
            Self::Invalidation(_) => frame.responses.is_empty() && frame.recalls.is_empty(),
            Self::Response(_) => frame.recalls.is_empty(),
            Self::Pong(_) => frame.pong == 0,
            _ => !self.is_alone(),
        }
    }
}

/// What waits in the queue.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all are messages")]
enum Queued {
    /// A message, and the attribute query that travels in the same frame.
    Message(Outgoing, Option<v1::AttrQuery>),
    FlushRequest(v1::FlushRequest),
}

impl Queued {
    fn may_join(&self, frame: &v1::ServerFrame) -> bool {
        match self {
            Self::Message(message, _) => message.may_join(frame),
            Self::FlushRequest(_) => true,
        }
    }
}

/// The sending side; clones share the queue.
#[derive(Clone, Debug)]
pub struct Outbox {
    sender: mpsc::UnboundedSender<Queued>,
    waiting: Arc<Waiting>,
    /// Of a stream that is shown a pinned position.
    held: Option<Arc<Mutex<Held>>>,
    /// Present if the client confirms invalidations.
    name_lifetime: Option<Duration>,
}

/// Invalidations of what a stream is not shown yet.
#[derive(Debug)]
struct Held {
    /// What it is shown.
    shown: Position,
    later: VecDeque<v1::Invalidation>,
}

/// How much waits in the queue.
#[derive(Debug, Default)]
struct Waiting {
    invalidations: AtomicUsize,
    response_bytes: AtomicUsize,
    room: Notify,
    /// See `ServerFrame.defer_ms`. A later measurement also holds for the pongs that wait.
    defer_ms: Mutex<Option<u64>>,
    /// See [`Outbox::gather_invalidations`].
    gathers: AtomicBool,
}

/// The frames that leave.
#[derive(Debug)]
pub struct Frames {
    receiver: mpsc::UnboundedReceiver<Queued>,
    count: Arc<Waiting>,
    waiting: VecDeque<Queued>,
    drained: Vec<Queued>,
    over: bool,
    /// Of a client that is shown one directory.
    confined: Option<Confined>,
    account: Option<Arc<Account>>,
    /// Runs while invalidations gather.
    gathering: Option<Pin<Box<Sleep>>>,
}

/// An empty queue. Its bounds are kept by those who fill it: see [`Outbox::is_crowded`] and [`Outbox::room`].
pub fn outbox() -> (Outbox, Frames) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let waiting = Arc::new(Waiting::default());
    let frames = Frames {
        receiver,
        count: Arc::clone(&waiting),
        waiting: VecDeque::new(),
        drained: Vec::new(),
        over: false,
        confined: None,
        account: None,
        gathering: None,
    };
    let outbox = Outbox {
        sender,
        waiting,
        held: None,
        name_lifetime: None,
    };
    (outbox, frames)
}

impl Outbox {
    /// Of a stream that is shown a pinned position, at first `shown`: what changed later is told when it is shown.
    #[must_use]
    pub fn pinned(self, shown: Position) -> Self {
        let held = Held {
            shown,
            later: VecDeque::new(),
        };
        Self {
            held: Some(Arc::new(Mutex::new(held))),
            ..self
        }
    }

    /// Sets for how long the pongs from now on let the client defer namespace operations.
    pub(crate) fn cap_deferral(&self, cap: Option<Duration>) {
        *self.waiting.defer_ms.lock() = cap.map(|cap| cap.as_millis() as u64);
    }

    /// Lets invalidations wait for each other, or for any other message, while the client rests.
    pub(crate) fn gather_invalidations(&self, gathers: bool) {
        self.waiting.gathers.store(gathers, Ordering::Relaxed);
    }

    /// For a client that caches names for up to `lease`, and confirms invalidations when asked.
    #[must_use]
    pub fn confirming(self, lease: Duration) -> Self {
        Self {
            name_lifetime: Some(lease + KERNEL_SLACK),
            ..self
        }
    }

    /// How long such a client may use a cached name after it was last heard.
    pub(crate) fn name_lifetime(&self) -> Option<Duration> {
        self.name_lifetime
    }

    /// The stream is shown a pinned position.
    pub fn is_pinned(&self) -> bool {
        self.held.is_some()
    }

    /// From here on the stream is shown a later position.
    pub fn show(&self, position: Position) {
        let Some(held) = &self.held else { return };
        let mut held = held.lock();
        held.shown = position;
        held.later.retain(|message| {
            let due = message.position.map(Position::from).unwrap_or_default() <= position;
            if due {
                self.send_now(Outgoing::Invalidation(message.clone()));
            }
            !due
        });
    }

    /// Appends. A stream that is gone needs nothing any more, so there is no error.
    pub fn send(&self, outgoing: Outgoing) {
        if let (Some(held), Outgoing::Invalidation(message)) = (&self.held, &outgoing) {
            let mut held = held.lock();
            if message.position.map(Position::from).unwrap_or_default() > held.shown {
                if held.later.len() >= HELD_MAX {
                    // It begins anew, with nothing told.
                    self.send_now(Outgoing::Moved(String::new()));
                    held.later.clear();
                }
                held.later.push_back(message.clone());
                return;
            }
        }
        self.send_now(outgoing);
    }

    fn send_now(&self, outgoing: Outgoing) {
        match &outgoing {
            Outgoing::Invalidation(_) => {
                self.waiting.invalidations.fetch_add(1, Ordering::Relaxed);
            }
            Outgoing::Response(response) => {
                self.waiting
                    .response_bytes
                    .fetch_add(weight(response), Ordering::Relaxed);
            }
            _ => {}
        }
        // With the receiver gone the counts are of no use to anybody.
        self.sender.send(Queued::Message(outgoing, None)).ok();
    }

    /// Asks a holder to return a delegation promptly, or to report the file's attributes.
    /// Older holders see only the recall.
    pub(crate) fn query(&self, query: v1::AttrQuery) {
        let v1::AttrQuery { ino, grant, .. } = query;
        let recall = Outgoing::Recall(v1::WriteLease { ino, grant });
        // A stream that is gone is asked again when it resumes.
        self.sender.send(Queued::Message(recall, Some(query))).ok();
    }

    /// Asks a writer to flush a file. A stream that is gone is asked again when it resumes.
    pub(crate) fn request_flush(&self, request: v1::FlushRequest) {
        self.sender.send(Queued::FlushRequest(request)).ok();
    }

    /// The client does not keep up with its invalidations.
    pub fn is_crowded(&self) -> bool {
        self.waiting.invalidations.load(Ordering::Relaxed) > CROWDED
    }

    /// The client keeps up with its responses.
    pub fn has_room(&self) -> bool {
        self.waiting.response_bytes.load(Ordering::Relaxed) < ROOM_BYTES
    }

    /// Waits until the client has caught up with its responses.
    pub async fn room(&self) {
        loop {
            let notified = self.waiting.room.notified();
            if self.has_room() {
                return;
            }
            notified.await;
        }
    }

    /// The stream ended.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Waits until the stream ended.
    pub async fn closed(&self) {
        self.sender.closed().await;
    }
}

impl Frames {
    /// The same, for a client that is shown one directory, if it is.
    #[must_use]
    pub fn confined(self, confined: Option<Confined>) -> Self {
        Self { confined, ..self }
    }

    /// Makes the frames carry this account's allowance of inline data.
    pub(crate) fn granting(self, account: Option<Arc<Account>>) -> Self {
        Self { account, ..self }
    }

    /// Ready when what waits should leave.
    fn poll_gathered(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let may_wait = |it: &Queued| matches!(it, Queued::Message(Outgoing::Invalidation(_), _));
        while self.count.gathers.load(Ordering::Relaxed)
            && self.waiting.len() < DRAIN_MAX
            && self.waiting.iter().all(may_wait)
        {
            let sleep = || Box::pin(tokio::time::sleep(GATHER_FOR));
            if self
                .gathering
                .get_or_insert_with(sleep)
                .as_mut()
                .poll(cx)
                .is_ready()
            {
                break;
            }
            match ready!(self.receiver.poll_recv(cx)) {
                Some(next) => self.waiting.push_back(next),
                None => break,
            }
        }
        self.gathering = None;
        Poll::Ready(())
    }

    /// The next frame from what waits; `None` when nothing waits.
    fn frame(&mut self) -> Option<v1::ServerFrame> {
        let mut frame = v1::ServerFrame::default();
        let mut bytes = 0;
        let mut any = false;
        while let Some(queued) = self
            .waiting
            .pop_front_if(|next| !any || (next.may_join(&frame) && bytes < FRAME_BYTES_TARGET))
        {
            any = true;
            let next = match queued {
                Queued::Message(next, query) => {
                    frame.attr_queries.extend(query);
                    next
                }
                Queued::FlushRequest(request) => {
                    frame.flush_requests.push(request);
                    continue;
                }
            };
            let alone = next.is_alone();
            match next {
                Outgoing::Welcome(welcome) => frame.welcome = Some(*welcome),
                Outgoing::Response(response) => {
                    let weight = weight(&response);
                    self.count
                        .response_bytes
                        .fetch_sub(weight, Ordering::Relaxed);
                    bytes += weight;
                    frame.responses.push(response);
                }
                Outgoing::Invalidation(invalidation) => {
                    self.count.invalidations.fetch_sub(1, Ordering::Relaxed);
                    bytes += INVALIDATION_WEIGHT;
                    frame.invalidations.push(invalidation);
                }
                Outgoing::Recall(lease) => frame.recalls.push(lease),
                // A later call is for all that an earlier one was for.
                Outgoing::Store(call) => frame.store = call,
                Outgoing::Pong(ping) => {
                    (frame.pong, frame.defer_ms) = (ping, *self.count.defer_ms.lock());
                }
                Outgoing::Peers(peers) => frame.peers = peers,
                Outgoing::Moved(address) => frame.moved = Some(address),
                Outgoing::SessionEnded => frame.session_ended = true,
                Outgoing::Close => {}
            }
            if alone {
                self.over = frame.welcome.is_none();
                break;
            }
        }
        if self.count.response_bytes.load(Ordering::Relaxed) < ROOM_BYTES {
            self.count.room.notify_one();
        }
        any.then_some(frame)
    }
}

const INVALIDATION_WEIGHT: usize = 64;

/// About how many bytes a response takes; cheaper than encoding it.
fn weight(response: &v1::Response) -> usize {
    use v1::response::Body;
    let body = match &response.body {
        Some(Body::DirPage(page)) => page.entries.len() * 160,
        Some(Body::Extents(page)) => extents_weight(page),
        Some(Body::Opened(opened)) => opened.extents.as_ref().map_or(0, extents_weight),
        Some(Body::Bytes(bytes)) => bytes.len(),
        Some(Body::Names(names)) => names.names.iter().map(|name| name.len() + 8).sum(),
        Some(Body::Walk(walk)) => walk.attrs.len() * 96,
        Some(Body::Found(found)) => {
            let xattrs = found.xattrs.iter().map(|xattr| xattr.value.len() + 64);
            let extents = found.extents.as_ref().map_or(0, extents_weight);
            found.attrs.len() * 96 + xattrs.sum::<usize>() + extents
        }
        Some(Body::Keys(page)) => page.keys.iter().map(|key| key.key.len() + 160).sum(),
        Some(Body::Maintained(maintained)) => maintained_weight(maintained),
        Some(Body::Deletions(deletions)) => deletions.segments.len() * 8,
        Some(Body::Copies(copies)) => copies.tasks.len() * 32,
        Some(
            Body::Reply(_) | Body::Attr(_) | Body::StatFs(_) | Body::Lock(_) | Body::Summary(_),
        )
        | None => 0,
    };
    body + 128
}

fn extents_weight(page: &v1::ExtentPage) -> usize {
    page.extents
        .iter()
        .map(|extent| 40 + extent.inline_bytes.len())
        .sum()
}

fn maintained_weight(maintained: &v1::Maintained) -> usize {
    use v1::maintained::Answer;
    match &maintained.answer {
        Some(Answer::Segments(page)) => page.segments.len() * 32,
        Some(Answer::States(states)) => states.states.len(),
        Some(Answer::Extents(page)) => page.extents.len() * 40,
        Some(Answer::Inline(page)) => {
            let extents = page.extents.iter().filter_map(|it| it.extent.as_ref());
            extents.map(|extent| 48 + extent.inline_bytes.len()).sum()
        }
        Some(Answer::InlineFiles(page)) => page.files.len() * 40,
        Some(Answer::Sparse(sparse)) => sparse.segments.len() * 32,
        Some(Answer::Records(checked)) => checked.problems.iter().map(|it| it.len() + 8).sum(),
        Some(Answer::Quotas(page)) => page.quotas.len() * 48,
        Some(Answer::Stored(stored)) => stored.unstored.len() * 128,
        Some(Answer::Viewed(viewed)) => prost::Message::encoded_len(viewed),
        Some(Answer::Pinned(_)) | None => 0,
    }
}

impl Stream for Frames {
    type Item = Result<v1::ServerFrame, Status>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        if this.over {
            return Poll::Ready(None);
        }
        if this.waiting.len() < DRAIN_MAX {
            let room = DRAIN_MAX - this.waiting.len();
            let drained = this.receiver.poll_recv_many(cx, &mut this.drained, room);
            this.waiting.extend(this.drained.drain(..));
            if this.waiting.is_empty() {
                ready!(drained);
                // Nothing came and nothing will: the session's task dropped the queue.
                return Poll::Ready(None);
            }
        }
        ready!(this.poll_gathered(cx));
        let frame = this.frame();
        if this.over {
            // Nothing may be promised behind the last word.
            this.receiver.close();
            if frame == Some(v1::ServerFrame::default()) {
                return Poll::Ready(None);
            }
        }
        let shown = frame.map(|mut frame| {
            if let Some(confined) = &this.confined {
                confined.show(&mut frame);
            }
            if let Some(account) = &this.account {
                account.grant(&mut frame);
            }
            Ok(frame)
        });
        Poll::Ready(shown)
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    fn response(id: u64) -> Outgoing {
        Outgoing::Response(v1::Response {
            id,
            ..Default::default()
        })
    }

    fn large_response(id: u64, bytes: usize) -> Outgoing {
        Outgoing::Response(v1::Response {
            id,
            body: Some(v1::response::Body::Bytes(vec![0; bytes].into())),
            ..Default::default()
        })
    }

    fn invalidation(ino: u64) -> Outgoing {
        Outgoing::Invalidation(v1::Invalidation {
            ino,
            ..Default::default()
        })
    }

    #[tokio::test]
    async fn what_waits_leaves_in_one_frame_and_order_is_kept() {
        let (outbox, mut frames) = outbox();
        for outgoing in [
            invalidation(1),
            response(1),
            response(2),
            Outgoing::Pong(9),
            invalidation(2),
            response(3),
        ] {
            outbox.send(outgoing);
        }
        let frame = frames.next().await.unwrap().unwrap();
        assert_eq!(frame.invalidations.len(), 1);
        let ids: Vec<_> = frame.responses.iter().map(|response| response.id).collect();
        assert_eq!(ids, [1, 2]);
        assert_eq!(frame.pong, 9);
        let frame = frames.next().await.unwrap().unwrap();
        assert_eq!((frame.invalidations[0].ino, frame.responses[0].id), (2, 3));
        assert!(!outbox.is_crowded());
    }

    #[tokio::test]
    async fn a_recall_comes_behind_what_was_answered_before_it() {
        let (outbox, mut frames) = outbox();
        let lease = v1::WriteLease { ino: 7, grant: 1 };
        for outgoing in [response(1), Outgoing::Recall(lease), response(2)] {
            outbox.send(outgoing);
        }
        let frame = frames.next().await.unwrap().unwrap();
        assert_eq!((frame.responses[0].id, frame.recalls), (1, vec![lease]));
        let frame = frames.next().await.unwrap().unwrap();
        assert_eq!((frame.responses[0].id, frame.recalls), (2, vec![]));
    }

    #[tokio::test]
    async fn the_last_word_ends_the_stream() {
        let (outbox, mut frames) = outbox();
        outbox.send(response(1));
        outbox.send(Outgoing::Moved("there:1".into()));
        outbox.send(response(2));
        assert_eq!(frames.next().await.unwrap().unwrap().responses.len(), 1);
        let last = frames.next().await.unwrap().unwrap();
        assert_eq!(last.moved.as_deref(), Some("there:1"));
        assert_eq!(last.responses.len(), 0);
        assert!(frames.next().await.is_none());
        assert!(outbox.is_closed());
    }

    #[tokio::test]
    async fn a_large_answer_does_not_make_a_frame_of_all_that_waits() {
        let (outbox, mut frames) = outbox();
        for id in 0..4 {
            outbox.send(large_response(id, FRAME_BYTES_TARGET));
        }
        drop(outbox);
        let mut number = 0;
        while let Some(frame) = frames.next().await {
            assert_eq!(frame.unwrap().responses.len(), 1);
            number += 1;
        }
        assert_eq!(number, 4);
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_becomes_crowded() {
        let (outbox, mut frames) = outbox();
        for ino in 0..=CROWDED as u64 {
            outbox.send(invalidation(ino));
        }
        assert!(outbox.is_crowded());
        frames.next().await.unwrap().unwrap();
        assert!(!outbox.is_crowded());
    }

    #[tokio::test]
    async fn a_client_that_does_not_read_its_answers_is_asked_for_no_more() {
        let (outbox, mut frames) = outbox();
        for id in 0..2 {
            assert!(outbox.has_room());
            outbox.send(large_response(id, ROOM_BYTES / 2));
        }
        assert!(!outbox.has_room());
        let room = tokio::spawn({
            let outbox = outbox.clone();
            async move { outbox.room().await }
        });
        frames.next().await.unwrap().unwrap();
        room.await.unwrap();
    }
}
