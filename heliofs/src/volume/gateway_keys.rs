//! Which tokens are access keys of gateways, and their secret keys.

use heliofs_proto::v1::{AccessToken, TokenKind};

use crate::show::units::hex;

/// Whether gateways take it. One that is bound to networks or to a directory is for mounts.
pub(crate) fn is_key(token: &AccessToken) -> bool {
    let is_for_files = matches!(token.kind(), TokenKind::Admin | TokenKind::Volume);
    is_for_files && token.directory == 0 && token.networks.is_empty()
}

/// The secret key of who has a token with this text.
pub(crate) fn secret(text: &str) -> String {
    hex(&meta_server::auth::authority::hash(text))
}
