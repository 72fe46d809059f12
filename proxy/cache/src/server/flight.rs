//! A range on its way from the bucket. Whoever wants it gets the pieces that have come, and the next ones when they come.

use blockstore::StoreError;
use bytes::{Bytes, BytesMut};
use tokio::sync::watch;

/// See the module.
#[derive(Debug)]
pub(super) struct Flight(watch::Sender<Arriving>);

#[derive(Debug, Default)]
struct Arriving {
    /// Of the whole object; known with the first piece.
    object_bytes: Option<u64>,
    pieces: Vec<Bytes>,
    ended: Option<Result<(), StoreError>>,
    has_landed: bool,
}

impl Flight {
    pub(super) fn new() -> Self {
        Self(watch::Sender::new(Arriving::default()))
    }

    /// The next piece came.
    pub(super) fn take(&self, object_bytes: u64, piece: Bytes) {
        self.0.send_modify(|arriving| {
            arriving.object_bytes = Some(object_bytes);
            arriving.pieces.push(piece);
        });
    }

    /// Whether anything has come.
    pub(super) fn has_begun(&self) -> bool {
        self.0.borrow().object_bytes.is_some()
    }

    /// Nothing more comes.
    pub(super) fn end(&self, outcome: Result<(), StoreError>) {
        self.0.send_modify(|arriving| {
            arriving.ended.get_or_insert(outcome);
        });
    }

    /// The cache has taken the range, or will not take it.
    pub(super) fn land(&self) {
        self.0.send_modify(|arriving| arriving.has_landed = true);
    }

    /// Waits for [`Self::land`], and returns the outcome of the fetch.
    pub(super) async fn landed(&self) -> Result<(), StoreError> {
        let mut heard = self.0.subscribe();
        let landed = heard.wait_for(|arriving| arriving.has_landed).await;
        let landed = landed.expect("the flight owns the sender");
        landed.ended.clone().unwrap_or(Ok(()))
    }

    /// Waits until `look` finds what it looks for, or nothing more comes.
    async fn wait<T>(
        &self,
        look: impl Fn(&Arriving) -> Option<T>,
    ) -> Result<Option<T>, StoreError> {
        let mut heard = self.0.subscribe();
        loop {
            {
                let arriving = heard.borrow_and_update();
                if let Some(found) = look(&arriving) {
                    return Ok(Some(found));
                }
                if let Some(ended) = &arriving.ended {
                    return ended.clone().map(|()| None);
                }
            }
            if heard.changed().await.is_err() {
                return Ok(None);
            }
        }
    }

    /// The length of the object; `None`: it ends before this range.
    pub(super) async fn object_bytes(&self) -> Result<Option<u64>, StoreError> {
        self.wait(|arriving| arriving.object_bytes).await
    }

    /// The piece with this number, from 0; `None`: there are fewer.
    pub(super) async fn piece(&self, number: usize) -> Result<Option<Bytes>, StoreError> {
        self.wait(|arriving| arriving.pieces.get(number).cloned())
            .await
    }

    /// All that came, and the length of the object.
    pub(super) fn whole(&self) -> Option<(Bytes, u64)> {
        let arriving = self.0.borrow();
        let length = arriving.pieces.iter().map(Bytes::len).sum();
        let mut whole = BytesMut::with_capacity(length);
        for piece in &arriving.pieces {
            whole.extend_from_slice(piece);
        }
        Some((whole.freeze(), arriving.object_bytes?))
    }
}
