//! Variants that change what passes between a mount and the leader.

use std::collections::BTreeSet;
use std::mem::{replace, take};
use std::time::Duration;

use heliofs_proto::ids::ALL_HOLDS;
use heliofs_proto::v1::{self, request::Body};

use super::{VARIANT, Variant};
use crate::machine::elapsed;

/// Sits on one mount's connections.
#[derive(Default)]
pub(crate) struct Forger {
    /// What the last hello reported.
    reported: (Vec<u64>, Vec<v1::HeldLock>),
    /// Changes without an answer, and the returns of holds behind them.
    unanswered: BTreeSet<u64>,
    behind: Vec<v1::Request>,
    /// Recalled delegations, and when each is given up.
    recalled: Vec<(v1::WriteLease, Duration)>,
}

impl Forger {
    /// Changes a frame on its way to the leader.
    pub(crate) fn sent(&mut self, mut frame: v1::ClientFrame) -> v1::ClientFrame {
        match (VARIANT.get(), &mut frame.hello) {
            (Some(Variant::HastyLeader), Some(hello)) => hello.opens.clear(),
            (Some(Variant::HastyLock), Some(hello)) => hello.locks.clear(),
            (Some(Variant::OldReport), Some(hello)) => {
                let now = (take(&mut hello.opens), take(&mut hello.locks));
                (hello.opens, hello.locks) = replace(&mut self.reported, now);
            }
            (Some(Variant::ListingWaits), _) => frame.accepts_unflushed.clear(),
            (Some(Variant::UnreportedOpen), _) => frame
                .requests
                .retain(|request| !matches!(request.body, Some(Body::Open(open)) if open.was_open)),
            (Some(Variant::LateWaits), Some(_)) => *self = Self::default(),
            (Some(Variant::LateWaits), None) => self.queue(&mut frame.requests),
            _ => {}
        }
        frame
    }

    fn queue(&mut self, requests: &mut Vec<v1::Request>) {
        for request in [take(&mut self.behind), take(requests)].concat() {
            // A mount waits for a held file by asking for its attributes.
            if let Some(Body::Command(_) | Body::GetAttr(_)) = request.body {
                self.unanswered.insert(request.id);
            }
            match request.body {
                Some(Body::ReturnLease(_)) if !self.unanswered.is_empty() => {
                    self.behind.push(request)
                }
                _ => requests.push(request),
            }
        }
    }

    /// Changes a frame on its way to the mount. Returns what is answered in the mount's name.
    pub(crate) fn answered(&mut self, frame: &mut v1::ServerFrame) -> Option<v1::ClientFrame> {
        let give_back = |lease: &v1::WriteLease| v1::Request {
            id: 0,
            body: Some(Body::ReturnLease(v1::ReturnLease {
                lease: Some(*lease),
            })),
        };
        match VARIANT.get()? {
            Variant::TrustStays => frame.welcome.as_mut()?.lease_ms *= 20,
            Variant::Unfenced => frame.defer_ms = None,
            Variant::QuietChange => frame.invalidations.clear(),
            Variant::LateWaits => {
                for response in &frame.responses {
                    self.unanswered.remove(&response.id);
                }
            }
            Variant::EarlyYield if !frame.recalls.is_empty() => {
                return Some(v1::ClientFrame {
                    requests: frame.recalls.iter().map(give_back).collect(),
                    ..Default::default()
                });
            }
            Variant::HastyWriter => {
                let recalls = frame
                    .invalidations
                    .iter()
                    .filter(|it| it.recalls_read_lease);
                let give_back = |recall: &v1::Invalidation| v1::Request {
                    id: 0,
                    body: Some(Body::ReturnReadLease(v1::ReturnReadLease {
                        ino: recall.ino,
                    })),
                };
                let requests: Vec<_> = recalls.map(give_back).collect();
                return (!requests.is_empty()).then(|| v1::ClientFrame {
                    requests,
                    ..Default::default()
                });
            }
            Variant::OutageYield => {
                let deadline = elapsed() + Duration::from_secs(10);
                self.recalled
                    .extend(frame.recalls.iter().map(|lease| (*lease, deadline)));
                let due = self.recalled.extract_if(.., |(_, at)| *at <= elapsed());
                let requests: Vec<_> = due.map(|(lease, _)| give_back(&lease)).collect();
                return (!requests.is_empty()).then(|| v1::ClientFrame {
                    requests,
                    ..Default::default()
                });
            }
            Variant::PassedIsClosed if frame.recalls.iter().any(|it| it.ino == ALL_HOLDS) => {
                return Some(v1::ClientFrame::default());
            }
            _ => {}
        }
        None
    }
}
