//! Tokens: what every connection proves.

use std::fmt;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tonic::metadata::{Ascii, MetadataValue};

/// Shorter tokens can be guessed.
const TOKEN_BYTES_MIN: usize = 16;

/// A token travels in a header, and nodes accept 16 KiB of headers in total.
const TOKEN_BYTES_MAX: usize = 8192;

/// A file may hold the tokens of several clusters.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// What a node or a client says to be let in: the secret that the nodes share, or one that was made for less. `Debug` doesn't show it.
#[derive(Clone)]
pub struct Token {
    secret: String,
    source: Option<Source>,
}

/// Where a token was read.
#[derive(Clone)]
struct Source {
    file: PathBuf,
    /// Which of those in the file.
    index: usize,
}

impl PartialEq for Token {
    fn eq(&self, other: &Self) -> bool {
        self.secret == other.secret
    }
}

impl Eq for Token {}

/// A token that is not used, and why.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The file can't be read.
    #[error("cannot read the token file {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// Others than the owner may read the file.
    #[error("the token file {} can be read by others (mode {mode:04o}): run chmod 600 on it", path.display())]
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// Too short, too long, or characters that don't travel in a header.
    #[error(
        "the token must be at least {TOKEN_BYTES_MIN} printable ASCII characters without spaces, \
         and at most {TOKEN_BYTES_MAX}; generate one with: openssl rand -hex 32"
    )]
    Unusable,
}

impl Token {
    /// A token from text (an environment variable, say); white space around it is dropped.
    pub fn new(text: &str) -> Result<Self, TokenError> {
        let secret = text.trim();
        if !(TOKEN_BYTES_MIN..=TOKEN_BYTES_MAX).contains(&secret.len())
            || !secret.bytes().all(|b| b.is_ascii_graphic())
        {
            return Err(TokenError::Unusable);
        }
        Ok(Self {
            secret: secret.to_owned(),
            source: None,
        })
    }

    /// Tokens of several clusters, with white space between; one alone is for all of them.
    pub fn list(text: &str) -> Result<Vec<Self>, TokenError> {
        let tokens: Vec<Self> = text
            .split_whitespace()
            .map(Self::new)
            .collect::<Result<_, _>>()?;
        match tokens.is_empty() {
            true => Err(TokenError::Unusable),
            false => Ok(tokens),
        }
    }

    /// Reads a token from a file, which must be private to its owner or have mode 0440.
    pub fn from_file(path: &Path) -> Result<Self, TokenError> {
        Ok(Self {
            source: Some(Source::new(path, 0)),
            ..Self::new(&read_private(path)?)?
        })
    }

    /// As [`Token::list`], from such a file.
    pub fn list_from_file(path: &Path) -> Result<Vec<Self>, TokenError> {
        let mut tokens = Self::list(&read_private(path)?)?;
        for (index, token) in tokens.iter_mut().enumerate() {
            token.source = Some(Source::new(path, index));
        }
        Ok(tokens)
    }

    /// What is in the token's file now, if that is another one. `None`: it is the same, or did not come from a file.
    pub fn changed(&self) -> Result<Option<Self>, TokenError> {
        let Some(source) = &self.source else {
            return Ok(None);
        };
        let mut tokens = Self::list_from_file(&source.file)?;
        // One alone is for all clusters.
        let index = if tokens.len() == 1 { 0 } else { source.index };
        if index >= tokens.len() {
            return Err(TokenError::Unusable);
        }
        let now = tokens.swap_remove(index);
        Ok((now != *self).then_some(now))
    }

    /// The file that it came from.
    pub fn file(&self) -> Option<&Path> {
        self.source.as_ref().map(|source| source.file.as_path())
    }

    /// The secret itself: for starting a server with it, never for showing.
    pub fn secret(&self) -> &str {
        &self.secret
    }

    /// The value of the `authorization` header.
    pub(crate) fn bearer(&self) -> MetadataValue<Ascii> {
        let mut value: MetadataValue<Ascii> = format!("Bearer {}", self.secret)
            .parse()
            .expect("new() admits only graphic ASCII");
        value.set_sensitive(true);
        value
    }
}

impl Source {
    fn new(path: &Path, index: usize) -> Self {
        // The process may go elsewhere.
        let file = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        Self { file, index }
    }
}

fn read_private(path: &Path) -> Result<String, TokenError> {
    let read = |source| TokenError::Read {
        path: path.to_owned(),
        source,
    };
    let metadata = std::fs::metadata(path).map_err(read)?;
    let mode = metadata.permissions().mode() & 0o7777;
    // The mode of a device says nothing about its content, and nobody should chmod /dev/zero.
    if meta_transport::secret_file::is_exposed(mode) && !metadata.file_type().is_char_device() {
        return Err(TokenError::Exposed {
            path: path.to_owned(),
            mode,
        });
    }
    let file = std::fs::File::open(path).map_err(read)?;
    crate::text::read_from(file, FILE_BYTES_MAX).map_err(read)
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_never_shown_and_a_weak_one_is_refused() {
        let token = Token::new(" 0123456789abcdef\n").unwrap();
        assert_eq!(token.secret(), "0123456789abcdef");
        assert_eq!(format!("{token:?}"), "Token(…)");
        assert!(matches!(Token::new("short"), Err(TokenError::Unusable)));
        assert!(matches!(
            Token::new("0123456789 abcdef"),
            Err(TokenError::Unusable)
        ));
    }

    #[test]
    fn several_clusters_may_have_a_token_each() {
        let (one, other) = ("0123456789abcdef", "fedcba9876543210");
        let tokens = Token::list(&format!("{one}\n{other}\n")).unwrap();
        let secrets: Vec<_> = tokens.iter().map(Token::secret).collect();
        assert_eq!(secrets, [one, other]);
        assert!(matches!(Token::list(" \n"), Err(TokenError::Unusable)));
        assert!(Token::list(&format!("{one} short")).is_err());
    }

    #[test]
    fn a_token_file_that_others_can_read_is_refused() {
        let path = std::env::temp_dir().join(format!("heliofs-token-{}", std::process::id()));
        std::fs::write(&path, "0123456789abcdef\n").unwrap();
        let chmod = |mode| {
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        chmod(0o644);
        let exposed = Token::from_file(&path);
        chmod(0o600);
        let private = Token::from_file(&path);
        let same = private.as_ref().unwrap().changed().unwrap();
        std::fs::write(&path, "fedcba9876543210\n").unwrap();
        let other = private.as_ref().unwrap().changed().unwrap();
        std::fs::remove_file(&path).unwrap();
        assert_eq!(same, None);
        assert_eq!(other.unwrap().secret(), "fedcba9876543210");
        assert!(matches!(
            exposed,
            Err(TokenError::Exposed { mode: 0o644, .. })
        ));
        assert!(private.is_ok());
        assert!(matches!(
            Token::from_file(&path),
            Err(TokenError::Read { .. })
        ));
    }
}
