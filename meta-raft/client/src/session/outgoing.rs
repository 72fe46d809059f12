//! The outgoing half of a stream: frames are built when the connection asks for them, from everything queued at that
//! moment. So requests gather while the connection is busy, and travel at once when it is not.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use heliofs_proto::clock::BootInstant;
use heliofs_proto::v1::{self, request::Body};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

use super::shared::Shared;

/// How long after a command a release waits for a request to travel with, once a program goes from
/// file to file. A frame of its own costs both sides a wake-up. The first release leaves at once,
/// because other clients wait for a file's writer until it arrives.
const LINGER: Duration = Duration::from_millis(10);

/// The outgoing frames of one attempt to attach: its hello, then, once the attempt was accepted, what is queued. It ends
/// when the attempt is abandoned or breaks, when the session leaves (after the farewell) or is over.
pub struct Outgoing {
    shared: Arc<Shared>,
    line: u64,
    /// `None` once the attempt was accepted or abandoned.
    accepted: Option<oneshot::Receiver<()>>,
    hello: Option<v1::Hello>,
    said_bye: bool,
    /// Runs from the last frame with a command.
    linger: Option<Pin<Box<Sleep>>>,
    /// When the last release left.
    released: Option<Instant>,
}

impl Outgoing {
    /// `line` numbers attempts, ascending. Dropping the sender of `accepted` abandons this one.
    pub(super) fn new(
        shared: Arc<Shared>,
        line: u64,
        accepted: oneshot::Receiver<()>,
        hello: v1::Hello,
    ) -> Self {
        Self {
            shared,
            line,
            accepted: Some(accepted),
            hello: Some(hello),
            said_bye: false,
            linger: None,
            released: None,
        }
    }
}

impl Stream for Outgoing {
    type Item = v1::ClientFrame;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<v1::ClientFrame>> {
        let this = self.get_mut();
        if let Some(hello) = this.hello.take() {
            return Poll::Ready(Some(v1::ClientFrame {
                hello: Some(hello),
                ..Default::default()
            }));
        }
        if this.said_bye {
            return Poll::Ready(None);
        }
        if let Some(accepted) = &mut this.accepted {
            let is_abandoned = ready!(Pin::new(accepted).poll(context)).is_err();
            this.accepted = None;
            if is_abandoned {
                // HTTP/2 keeps the stream and its connection open until this half ends too.
                return Poll::Ready(None);
            }
        }
        let mut state = this.shared.state.lock();
        if state.line() != Some(this.line) {
            return Poll::Ready(None);
        }
        let confirmed = this.shared.confirmations.take_ready(this.line, context);
        this.linger
            .take_if(|it| it.as_mut().poll(context).is_ready());
        state.is_lingering = this.linger.is_some() && confirmed.is_empty();
        let frame = state.frame(BootInstant::now());
        let has = |is_wanted: fn(&Body) -> bool| {
            let requests = frame.iter().flat_map(|it| &it.requests);
            requests.filter_map(|it| it.body.as_ref()).any(is_wanted)
        };
        let now = Instant::now();
        if has(|it| matches!(it, Body::Release(_))) {
            this.released = Some(now);
        }
        if has(|it| matches!(it, Body::Command(_))) {
            let until = now + LINGER;
            if let Some(linger) = &mut this.linger {
                linger.as_mut().reset(until);
            } else if this.released.is_some_and(|at| now < at + LINGER) {
                this.linger = Some(Box::pin(tokio::time::sleep_until(until)));
            }
        }
        if frame.is_some() || !confirmed.is_empty() {
            return Poll::Ready(Some(v1::ClientFrame {
                confirmed,
                inline_spent: state.allowance.report(),
                within_lease: this.shared.lease.valid(),
                rests: this.shared.rest.is_announced.load(Ordering::SeqCst),
                ..frame.unwrap_or_default()
            }));
        }
        if state.bye_due() {
            this.said_bye = true;
            return Poll::Ready(Some(v1::ClientFrame {
                bye: true,
                ..Default::default()
            }));
        }
        state.sleep(context.waker());
        Poll::Pending
    }
}
