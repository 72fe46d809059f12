//! Rejects requests for Swift features that the gateway does not implement.
//!
//! Ignoring the parameter or header that selects a feature would run another operation:
//! `DELETE ?version-id=…` would delete the current object, and `PUT ?extract-archive` would
//! replace an object with the archive.

use axum::http::{Method, StatusCode};

use super::{Asking, Refusal};
use crate::objects::name::unescape;

/// Headers of writes that ask for a condition, a partial update or synchronization.
const UNSUPPORTED_HEADERS: [&str; 5] = [
    "content-range",
    "if-match",
    "if-unmodified-since",
    "x-container-sync-to",
    "x-if-delete-at",
];

fn is_read(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD)
}

fn accepts(method: &Method, name: &str, value: &str) -> bool {
    match (name, method.as_str()) {
        ("version-id", _) => value == "null",
        ("bulk-delete" | "extract-archive" | "part-number" | "versions", _) => false,
        _ if is_read(method) => true,
        ("multipart-manifest", "PUT") => matches!(value, "put" | "get"),
        ("multipart-manifest", "DELETE") => matches!(value, "delete" | "get"),
        ("multipart-manifest" | "symlink", _) => value == "get",
        // The arms above cover Swift's features. Swift itself ignores all other parameters.
        _ => true,
    }
}

fn not_implemented(kind: &str, name: &str) -> Refusal {
    let why =
        format!("The {kind} {name:?} asks for a feature that this gateway does not implement.");
    Refusal(StatusCode::NOT_IMPLEMENTED, why)
}

/// Errors: 501 for an unsupported feature, 403 for a copy between accounts, and 412 for an
/// unreadable copy source.
pub(super) fn check(asking: &Asking, account: &str) -> Result<(), Refusal> {
    for (name, value) in &asking.query {
        if !accepts(&asking.method, name, value) {
            return Err(not_implemented("query parameter", name));
        }
    }
    if is_read(&asking.method) {
        return Ok(());
    }
    let has = |name: &str| asking.headers.get(name).is_some_and(|it| !it.is_empty());
    if let Some(name) = UNSUPPORTED_HEADERS.iter().find(|name| has(name)) {
        return Err(not_implemented("header", name));
    }
    for name in ["destination-account", "x-copy-from-account"] {
        if has(name) && asking.header(name).and_then(unescape).as_deref() != Some(account) {
            let why = format!("{name}: this gateway serves only the account {account}.");
            return Err(Refusal(StatusCode::FORBIDDEN, why));
        }
    }
    // Otherwise the copy would be taken for an upload of an empty object.
    if has("x-copy-from") && asking.header("x-copy-from").is_none() {
        let why = "X-Copy-From is not valid UTF-8.".to_owned();
        return Err(Refusal(StatusCode::PRECONDITION_FAILED, why));
    }
    Ok(())
}
