//! Tokens that say by themselves whose they are: every gateway of the volume knows them, and none keeps them.

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use axum::http::{Method, StatusCode, Uri};
use axum::response::IntoResponse;
use subtle::ConstantTimeEq;

use super::{Answer, Asking, Refusal, Swift, put};
use crate::keys::Holder;
use crate::objects::name::hex;

/// Seconds that a token is good for.
const GOOD_FOR: u64 = 24 * 3600;

const PREFIX: &str = "AUTH_tk";

fn now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(0, |now| now.as_secs())
}

fn same(one: &str, other: &str) -> bool {
    // How much of a guess is right must not show in the delay.
    bool::from(one.as_bytes().ct_eq(other.as_bytes()))
}

/// `AUTH_tk<seconds>.<proof>.<name>`
fn token(name: &str, holder: &Holder, until: u64) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, holder.secret.as_bytes());
    let proof = hmac::sign(&key, format!("swift {until} {name}").as_bytes());
    format!("{PREFIX}{until}.{}.{name}", hex(proof.as_ref()))
}

impl Swift {
    pub(super) fn login(&self, asking: &Asking, uri: &Uri, scheme: &str) -> Answer {
        let either = |one, other| asking.header(one).or(asking.header(other));
        let user = either("x-auth-user", "x-storage-user").unwrap_or_default();
        let password = either("x-auth-key", "x-storage-pass").unwrap_or_default();
        // ACCOUNT:NAME as well: there is one account.
        let name = user.rsplit_once(':').map_or(user, |(_, name)| name);
        let wrong = || {
            Refusal(
                StatusCode::UNAUTHORIZED,
                "the user or the key is wrong".to_owned(),
            )
        };
        let holder = self.keys.find(name).ok_or_else(wrong)?;
        let hashed = hex(digest(&SHA256, password.as_bytes()).as_ref());
        // The secret key, or the text of the token that it is made of.
        if !same(password, &holder.secret) & !same(&hashed, &holder.secret) {
            return Err(wrong());
        }
        let token = token(name, &holder, now() + GOOD_FOR);
        let mut response = StatusCode::OK.into_response();
        let origin = crate::door::origin(scheme, uri, &asking.headers);
        let url = format!("{origin}/v1/{}", self.account);
        for (name, value) in [
            ("x-storage-url", &url[..]),
            ("x-auth-token", &token),
            ("x-storage-token", &token),
            ("x-auth-token-expires", &GOOD_FOR.to_string()),
        ] {
            put(&mut response, name, value);
        }
        Ok(response)
    }

    /// The name of the key. Errors: no token, one that is not good any more, or for this.
    pub(super) fn admit(&self, asking: &Asking) -> Result<String, Refusal> {
        let refused = |why: &str| Refusal(StatusCode::UNAUTHORIZED, why.to_owned());
        let given = asking
            .header("x-auth-token")
            .or(asking.header("x-storage-token"));
        let given = given.ok_or_else(|| refused("X-Auth-Token is missing"))?;
        let wrong = || refused("the token is invalid or has expired");
        let mut parts = given.strip_prefix(PREFIX).ok_or_else(wrong)?.splitn(3, '.');
        let until = parts
            .next()
            .and_then(|until| until.parse().ok())
            .ok_or_else(wrong)?;
        let name = parts.nth(1).ok_or_else(wrong)?;
        let holder = self.keys.find(name).ok_or_else(wrong)?;
        if !same(given, &token(name, &holder, until)) || until < now() {
            return Err(wrong());
        }
        let reads = matches!(asking.method, Method::GET | Method::HEAD | Method::OPTIONS);
        match self.objects.write_rejection(&holder).filter(|_| !reads) {
            Some(why) => Err(Refusal(StatusCode::FORBIDDEN, why.to_owned())),
            None => Ok(name.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_bound_to_its_name_its_time_and_its_key() {
        let holder = |secret: &str| Holder {
            secret: secret.to_owned(),
            read_only: false,
        };
        let one = token("ann", &holder("a"), 7);
        assert!(one.starts_with("AUTH_tk7.") && one.ends_with(".ann"));
        assert_ne!(one, token("ann", &holder("b"), 7));
        let proof = |token: &str| token.split('.').nth(1).map(str::to_owned);
        assert_ne!(proof(&one), proof(&token("ann", &holder("a"), 8)));
        assert_ne!(proof(&one), proof(&token("bob", &holder("a"), 7)));
    }
}
