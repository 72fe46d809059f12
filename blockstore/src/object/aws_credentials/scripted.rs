//! A source of credentials that a test controls, without variables, files or sockets.

use std::cell::RefCell;
use std::sync::Arc;

use async_trait::async_trait;
use object_store::aws::AwsCredential;

use crate::object::backend::credentials::{Failure, Fetch, Fetched};

thread_local! {
    static SOURCE: RefCell<Option<Scripted>> = const { RefCell::new(None) };
}

/// From now on, S3 buckets that this thread opens without an access key get one from `key`.
pub fn credentials_on_this_thread(key: Arc<dyn Fn() -> String + Send + Sync>) {
    SOURCE.set(Some(Scripted(key)));
}

pub(super) fn source() -> Option<Scripted> {
    SOURCE.with_borrow(Clone::clone)
}

#[derive(Clone)]
pub(super) struct Scripted(Arc<dyn Fn() -> String + Send + Sync>);

#[async_trait]
impl Fetch for Scripted {
    type Credential = AwsCredential;

    async fn fetch(&self) -> Result<Fetched<AwsCredential>, Failure> {
        let credential = Arc::new(AwsCredential {
            key_id: (self.0)(),
            secret_key: "secret".to_owned(),
            token: None,
        });
        Ok(Fetched {
            credential,
            expiry: None,
        })
    }
}
