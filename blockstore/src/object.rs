//! Buckets behind one interface: durable puts, ranged gets, deletes, with bounded retries and errors that say what to do.
//!
//! - [`backend`]: opens `file`, `s3` and `memory` from a `StorageConfig`
//! - [`s3`]: bucket URLs, and what only S3 has (create a bucket)
//! - `requests`: the layer that sends every request, with its deadline and retries
//! - [`bucket`]: [`Bucket`], the operations on one volume's objects
//! - [`marker`]: the object that says whose prefix this is
//! - `aws_credentials`: profiles and roles; `http`: client settings; `trust`: certificate authorities
//! - `state`: whether a bucket is up, down or denied
//! - `storage_class`: the storage class of segments
//! - [`register`]: [`Register`], an object that is changed by conditional puts only
//! - [`plain`]: [`PlainBucket`], objects under their own keys, whoever wrote them; [`listing`]: their names in order
//! - `foreign`: responses that are not the store's own
//! - `body`: collects a response
//! - `flow`: what passes on the way to it; `lanes`: how many requests
//! - [`fault`]: what an error of `object_store` means; [`attempts`]: when it is tried again; [`rate`]: limits

mod attempts;
mod aws_credentials;
pub mod backend;
pub(crate) mod body;
pub mod bucket;
pub mod fault;
mod flow;
mod foreign;
mod http;
mod lanes;
mod listing;
pub mod marker;
pub mod plain;
mod qualify;
mod rate;
pub mod register;
mod requests;
pub mod s3;
#[doc(hidden)]
pub mod state;
mod storage_class;
mod trust;

pub use backend::{create_bucket, prefixes};
pub use bucket::{Bucket, Reach};
pub use listing::From;
pub use plain::{PlainBucket, PlainObject};
pub use rate::RateLimit;
pub use register::{Register, Written};
pub use trust::trust_ca;
