//! The error of every operation: what went wrong, its kind, and what to do next.

use std::any::Any;
use std::path::Path;
use std::{fmt, io};

use blockstore::StoreError;
use meta_client::{AttachError, ClientError, ClusterError, TokenError, UrlError};
use meta_transport::TlsError;
use nix::errno::Errno;

/// What a caller can do about an [`Error`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The file, directory, volume or object does not exist.
    NotFound,
    /// The name is taken.
    AlreadyExists,
    /// An access token, a key or a certificate was rejected, or the operation is not permitted on
    /// this file. A retry fails in the same way. Rejected bucket credentials have this kind when
    /// you open a volume or read. A flush reports them as [`ErrorKind::UnknownOutcome`], because
    /// the client keeps the data and retries it.
    PermissionDenied,
    /// The volume is a mirror, the token is read-only, or the volume was opened read-only.
    ReadOnly,
    /// The operation does not apply to these arguments, for example a name that is too long.
    InvalidInput,
    /// A component of the path is not a directory.
    NotADirectory,
    /// The operation needs a file, and the path names a directory.
    IsADirectory,
    /// The directory still has entries.
    DirectoryNotEmpty,
    /// The volume has reached its capacity or its inode limit, or a disk is full.
    StorageFull,
    /// A directory, user or group quota is exhausted.
    QuotaExceeded,
    /// The file was deleted or replaced while it was in use. Open it again.
    Stale,
    /// The metadata cluster or the object store did not respond in time. Retry later.
    Unavailable,
    /// The operation may or may not have taken effect. Check before you repeat it.
    UnknownOutcome,
    /// Stored data failed its checksum or its authentication. Run `heliofs fsck`.
    Corrupt,
    /// Buffered writes could not be flushed and were given up. Truncate the file and write it again.
    DataLost,
    /// The volume was closed, or this process inherited it through a fork. Open it again.
    Closed,
    /// The URL or the configuration is invalid. The command exits with status 2.
    Usage,
    /// A comparison found differences. The command exits with status 2.
    Differs,
    /// A check found damage that it did not repair. The command exits with status 4.
    Damaged,
    /// Anything else. The message and the hint have the details.
    Other,
}

/// The kinds that have a counterpart in the standard library.
const IO_KINDS: [(ErrorKind, io::ErrorKind); 15] = [
    (ErrorKind::NotFound, io::ErrorKind::NotFound),
    (ErrorKind::AlreadyExists, io::ErrorKind::AlreadyExists),
    (ErrorKind::PermissionDenied, io::ErrorKind::PermissionDenied),
    (ErrorKind::ReadOnly, io::ErrorKind::ReadOnlyFilesystem),
    (ErrorKind::InvalidInput, io::ErrorKind::InvalidInput),
    (ErrorKind::InvalidInput, io::ErrorKind::InvalidFilename),
    (ErrorKind::Usage, io::ErrorKind::InvalidInput),
    (ErrorKind::NotADirectory, io::ErrorKind::NotADirectory),
    (ErrorKind::IsADirectory, io::ErrorKind::IsADirectory),
    (
        ErrorKind::DirectoryNotEmpty,
        io::ErrorKind::DirectoryNotEmpty,
    ),
    (ErrorKind::StorageFull, io::ErrorKind::StorageFull),
    (ErrorKind::QuotaExceeded, io::ErrorKind::QuotaExceeded),
    (ErrorKind::Stale, io::ErrorKind::StaleNetworkFileHandle),
    (ErrorKind::Unavailable, io::ErrorKind::TimedOut),
    (ErrorKind::InvalidInput, io::ErrorKind::FileTooLarge),
];

impl ErrorKind {
    fn of_io(kind: io::ErrorKind) -> Self {
        let found = IO_KINDS.iter().find(|(_, theirs)| *theirs == kind);
        found.map_or(Self::Other, |(ours, _)| *ours)
    }

    fn to_io(self) -> io::ErrorKind {
        match IO_KINDS.iter().find(|(ours, _)| *ours == self) {
            Some((_, theirs)) => *theirs,
            None if self == Self::Corrupt => io::ErrorKind::InvalidData,
            None => io::ErrorKind::Other,
        }
    }

    fn of_client(error: &ClientError) -> Self {
        match error {
            ClientError::Verdict(_) => Self::of_errno(error.errno()),
            ClientError::Unavailable { .. } => Self::Unavailable,
            // The session may have ended with the request in flight.
            ClientError::Unknown { .. } | ClientError::SessionGone(_) => Self::UnknownOutcome,
            ClientError::Refused(_) => Self::PermissionDenied,
            ClientError::Invalid(_) => Self::Other,
        }
    }

    fn of_cluster(error: &ClusterError) -> Self {
        match error {
            ClusterError::NoNode { .. } | ClusterError::NoLeader { .. } => Self::Unavailable,
            ClusterError::Unknown { .. } => Self::UnknownOutcome,
            ClusterError::TokenRefused { .. }
            | ClusterError::Untrusted { .. }
            | ClusterError::Denied(_) => Self::PermissionDenied,
            ClusterError::NotFound(_) => Self::NotFound,
            ClusterError::Invalid(_) => Self::InvalidInput,
            ClusterError::OtherHistory(_) | ClusterError::Trimmed(_) => Self::Other,
        }
    }

    fn of_store(error: &StoreError) -> Self {
        match error {
            StoreError::Denied { .. } => Self::PermissionDenied,
            StoreError::Unavailable { .. } if error.is_full() => Self::StorageFull,
            StoreError::Unavailable { .. } | StoreError::Retry { .. } => Self::Unavailable,
            StoreError::AlreadyExists { .. } => Self::AlreadyExists,
            StoreError::NotFound { .. } => Self::NotFound,
            StoreError::Invalid(_) => Self::InvalidInput,
            StoreError::Corrupt { .. } => Self::Corrupt,
        }
    }

    fn of_errno(errno: i32) -> Self {
        match errno {
            libc::ELOOP | libc::EBADF => Self::InvalidInput,
            _ => Self::of_io(io::Error::from_raw_os_error(errno).kind()),
        }
    }
}

/// Why an operation failed. It prints as its message, without the hint.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    hint: Option<String>,
    errno: Option<i32>,
}

/// The result of an operation.
pub type Result<T = (), E = Error> = std::result::Result<T, E>;

impl Error {
    /// What to do about it.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// What went wrong, for people. The wording may change between releases.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// What an operator can do next, if that is known.
    pub fn hint_text(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// The errno that the same operation would return on a mount, if there is one.
    pub fn errno(&self) -> Option<i32> {
        self.errno
    }
}

/// Constructors for heliofs's own crates. They are not a stable API.
#[doc(hidden)]
impl Error {
    /// An error of the kind [`ErrorKind::Other`].
    pub fn new(message: impl fmt::Display) -> Self {
        Self {
            kind: ErrorKind::Other,
            message: message.to_string(),
            hint: None,
            errno: None,
        }
    }

    /// The arguments are wrong.
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(message)
            .with_kind(ErrorKind::Usage)
            .hint("--help lists the valid arguments")
    }

    /// A comparison found differences; scripts tell them from failures by the exit code.
    pub fn differs(message: impl fmt::Display) -> Self {
        Self::new(message).with_kind(ErrorKind::Differs)
    }

    /// Damage was found.
    pub fn damaged(message: impl fmt::Display) -> Self {
        Self::new(message).with_kind(ErrorKind::Damaged)
    }

    /// What a system call would report as `errno`.
    pub fn from_errno(errno: i32) -> Self {
        Self {
            kind: ErrorKind::of_errno(errno),
            errno: Some(errno),
            ..Self::new(io::Error::from_raw_os_error(errno))
        }
    }

    /// Replaces the kind.
    #[must_use]
    pub fn with_kind(self, kind: ErrorKind) -> Self {
        Self { kind, ..self }
    }

    pub(crate) fn with_errno(self, errno: i32) -> Self {
        Self {
            errno: Some(errno),
            ..self
        }
    }

    /// Says what to do next.
    #[must_use]
    pub fn hint(mut self, hint: impl fmt::Display) -> Self {
        self.hint = Some(hint.to_string());
        self
    }

    /// Reads "cannot {doing}: {message}", and keeps the kind, the hint and the errno.
    #[must_use]
    pub fn context(mut self, doing: impl fmt::Display) -> Self {
        self.message = format!("cannot {doing}: {}", self.message);
        self
    }

    /// Takes the kind of an operating system error, and a hint for it if one is known.
    #[must_use]
    pub fn of_system(mut self, kind: io::ErrorKind) -> Self {
        if self.kind == ErrorKind::Other {
            self.kind = ErrorKind::of_io(kind);
        }
        match system_hint(kind) {
            Some(hint) => self.hint(hint),
            None => self,
        }
    }

    /// The `code` of the JSON form, which is also the command's exit status.
    pub fn code(&self) -> u8 {
        match self.kind {
            // clap uses the same number.
            ErrorKind::Usage | ErrorKind::Differs => 2,
            // fsck(8) of other file systems uses the same number.
            ErrorKind::Damaged => 4,
            _ => 1,
        }
    }

    /// As JSON, for `--json` and for the parent of a background mount.
    pub fn to_json(&self) -> serde_json::Value {
        serde_json::json!({ "error": self.message, "hint": self.hint, "code": self.code() })
    }

    /// What [`Error::to_json`] wrote. Of the kind, only the code survives.
    pub fn from_json(value: &serde_json::Value) -> Option<Self> {
        let hint = value.get("hint").and_then(|hint| hint.as_str());
        Some(Self {
            kind: match value.get("code")?.as_u64()? {
                2 => ErrorKind::Usage,
                4 => ErrorKind::Damaged,
                _ => ErrorKind::Other,
            },
            hint: hint.map(str::to_owned),
            ..Self::new(value.get("error")?.as_str()?)
        })
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

/// The object `{"error", "hint", "code"}` that commands print with `--json`.
impl serde::Serialize for Error {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_json().serialize(serializer)
    }
}

/// The result has the closest [`io::ErrorKind`], and the [`Error`] as its inner error.
impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::new(error.kind.to_io(), error)
    }
}

/// What to do about an error of the system that says nothing of it itself.
fn system_hint(kind: io::ErrorKind) -> Option<&'static str> {
    Some(match kind {
        io::ErrorKind::PermissionDenied => "try again as root, or as the owner",
        io::ErrorKind::NotFound => "is the path right, and does its directory exist?",
        io::ErrorKind::FileTooLarge => "check that this is the right file",
        io::ErrorKind::StorageFull => "free some space on that disk",
        io::ErrorKind::ReadOnlyFilesystem => "choose a writable location",
        io::ErrorKind::AlreadyExists => "choose another name, or remove what is there",
        io::ErrorKind::QuotaExceeded => "`heliofs quota list` shows the limits",
        io::ErrorKind::AddrInUse => {
            "another process listens there: stop it, or choose another port"
        }
        io::ErrorKind::AddrNotAvailable => "this machine has no such address: `ip addr` lists them",
        _ => return None,
    })
}

/// Adds what was being done to an error that says only why.
pub trait While<T> {
    /// `doing` reads "cannot {doing}: {why}".
    fn while_(self, doing: impl fmt::Display) -> Result<T>;
}

impl<T, E: fmt::Display + 'static> While<T> for Result<T, E> {
    fn while_(self, doing: impl fmt::Display) -> Result<T> {
        self.map_err(|error| classify(&error, &error, &doing))
    }
}

/// `error` and `any` are the same value. This is not generic, because it has hundreds of callers.
fn classify(error: &dyn fmt::Display, any: &dyn Any, doing: &dyn fmt::Display) -> Error {
    if let Some(error) = any.downcast_ref::<Error>() {
        return error.clone().context(doing);
    }
    let failure = Error::new(error).context(doing);
    let system = match any.downcast_ref::<Errno>() {
        Some(errno) => Some((io::Error::from(*errno).kind(), Some(*errno as i32))),
        None => (any.downcast_ref::<io::Error>()).map(|it| (it.kind(), it.raw_os_error())),
    };
    if let Some((kind, errno)) = system {
        return Error { errno, ..failure }.of_system(kind);
    }
    let kind = (any.downcast_ref().map(ErrorKind::of_client))
        .or_else(|| any.downcast_ref().map(ErrorKind::of_cluster))
        .or_else(|| any.downcast_ref().map(ErrorKind::of_store));
    failure.with_kind(kind.unwrap_or(ErrorKind::Other))
}

impl From<ClusterError> for Error {
    fn from(error: ClusterError) -> Self {
        let kind = ErrorKind::of_cluster(&error);
        let failure = match error {
            ClusterError::NoNode { peers, detail } => {
                Self::new(format!("no metadata node responded at {peers} ({detail})"))
                    .hint("is one running (`heliofs meta`), and is the address right?")
            }
            ClusterError::NoLeader { peers, waited, detail } => Self::new(format!(
                "no leader at {peers} within {:.0} s ({detail})",
                waited.as_secs_f64()
            ))
            .hint("a majority of the nodes must run: `heliofs raft status` shows which do, and what to do"),
            ClusterError::Unknown { peer, call, detail } => Self::new(format!(
                "{peer} did not respond to {call}, which may have taken effect ({detail})"
            ))
            .hint("check with `heliofs status` before you retry"),
            ClusterError::TokenRefused { peer } => {
                Self::new(format!("{peer} rejected the token"))
                    .hint("pass a valid token of this cluster with --token-file FILE or HELIOFS_TOKEN; for a mirror's source, --mirror-token-file FILE")
            }
            ClusterError::Untrusted { peer, why } => {
                Self::new(format!("no connection to {peer}: {why}")).hint(why.advice())
            }
            ClusterError::Denied(message) => Self::new(message)
                .hint("`heliofs admin list token META-URL`, with an admin token, shows what each token permits"),
            ClusterError::NotFound(message) => {
                Self::new(message).hint("`heliofs status META-URL` lists what exists")
            }
            // As tonic says that the answer was plain HTTP.
            ClusterError::Invalid(message) if message.starts_with("grpc-status header missing") => {
                Self::new("a web server responded at this address, but no metadata node")
                    .hint("a META-URL has the port of the nodes' --listen, 7870 by default")
            }
            ClusterError::Invalid(message) => Self::new(message)
                .hint("`heliofs status META-URL` shows the current state"),
            ClusterError::OtherHistory(message) => Self::new(message)
                .hint("`heliofs status` shows where each volume is now"),
            ClusterError::Trimmed(message) => {
                Self::new(format!("the changelog no longer reaches back that far: {message}"))
                    .hint("begin at a later position; `heliofs status` shows each volume's")
            }
        };
        failure.with_kind(kind)
    }
}

impl From<AttachError> for Error {
    fn from(error: AttachError) -> Self {
        match error {
            AttachError::Cluster(error) => error.into(),
            AttachError::NoVolume { volume, .. } => Self::no_volume(&volume),
        }
    }
}

#[doc(hidden)]
impl Error {
    /// The volume has nothing at that path.
    pub fn no_file(shown: impl fmt::Display) -> Self {
        Self::new(format!("{shown}: no such file or directory"))
            .with_kind(ErrorKind::NotFound)
            .hint(
                "give a path on a mount, or a path from the volume's root after helio://HOST/VOLUME",
            )
    }

    /// Others can read what should be a secret's file.
    pub fn exposed(message: impl fmt::Display, path: &Path) -> Self {
        let shown = path.display();
        match path.is_dir() {
            true => Self::new(format!("{shown} is a directory")).hint("name the secret's file"),
            false => Self::new(message).hint(format!("chmod 600 {shown}")),
        }
    }

    /// The settings in `text` were refused: perhaps for what word processors and web pages make of quotes and spaces.
    #[must_use]
    pub fn of_settings(self, text: &str) -> Self {
        let odd = (1..).zip(text.lines()).find_map(|(number, line)| {
            let settings = line.split('#').next()?;
            let letter = settings.chars().find(|it| "“”„‘’\u{a0}".contains(*it))?;
            Some((number, letter))
        });
        match odd {
            Some((number, '\u{a0}')) => self.hint(format!(
                "line {number} has a no-break space: type a plain one"
            )),
            Some((number, quote)) => self.hint(format!(
                "line {number} has the typographic quote {quote}: type a plain one"
            )),
            None => self,
        }
    }

    /// The volume is no mirror of another cluster's.
    pub fn no_mirror(name: &str) -> Self {
        Self::new(format!("{name} is no mirror")).hint(
            "give the META-URL of the mirror's cluster: `heliofs mirror status` lists its mirrors",
        )
    }

    /// The cluster has no volume of that name.
    pub fn no_volume(name: &str) -> Self {
        Self::new(format!("the cluster has no volume `{name}`"))
            .with_kind(ErrorKind::NotFound)
            .hint("`heliofs status META-URL` lists the volumes; `heliofs format` creates one")
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        let (kind, errno) = (ErrorKind::of_client(&error), Some(error.errno()));
        let failure = match error {
            ClientError::Verdict(verdict) => {
                let errno = verdict.errno().unwrap_or(libc::EIO);
                let error = io::Error::from_raw_os_error(errno);
                Self::new(&error).of_system(error.kind())
            }
            error @ (ClientError::Unavailable { .. } | ClientError::Unknown { .. }) => {
                Self::new(error).hint("see `heliofs raft status`")
            }
            error @ ClientError::Refused(_) => {
                Self::new(error).hint("put a valid token into the token file")
            }
            error @ (ClientError::SessionGone(_) | ClientError::Invalid(_)) => Self::new(error)
                .hint("try again; `heliofs raft status` shows whether the cluster is healthy"),
        };
        Self {
            kind,
            errno,
            ..failure
        }
    }
}

/// Where a bucket's keys are found.
const KEYS: &str = "credentials come from --access-key with HELIOFS_SECRET_KEY or --secret-key-file, or were saved by `heliofs auth`; `heliofs config` shows a volume's";

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        let kind = ErrorKind::of_store(&error);
        let hint = match &error {
            StoreError::Denied { operation, .. } if operation.contains("key") => {
                "give this volume's passphrase or key: --passphrase-file FILE or HELIOFS_PASSPHRASE; --encrypt-key FILE, whose own passphrase is in HELIOFS_KEY_PASSPHRASE"
            }
            StoreError::Denied { detail, .. } => {
                let message = error.to_string();
                // What was refused, then what to do about it.
                let Some((_, advice)) = detail.rsplit_once("; ") else {
                    return Self::new(message).with_kind(kind).hint(KEYS);
                };
                let said = message.strip_suffix(&format!("; {advice}"));
                let failure = Self::new(said.unwrap_or(&message)).with_kind(kind);
                return match advice.contains("access key") {
                    true => failure.hint(format!("{advice}; {KEYS}")),
                    false => failure.hint(advice),
                };
            }
            StoreError::Unavailable { .. } if error.is_full() => "free some space on that disk",
            StoreError::Unavailable { .. } | StoreError::Retry { .. } => {
                "is the object store running, and is the bucket's address right?"
            }
            StoreError::AlreadyExists { .. } => {
                "choose another bucket, or another name for the volume"
            }
            StoreError::NotFound { .. } | StoreError::Invalid(_) => {
                "is the bucket's address right?"
            }
            StoreError::Corrupt { .. } => "`heliofs fsck --level data` lists the affected files",
        };
        Self::new(&error).with_kind(kind).hint(hint)
    }
}

impl From<TokenError> for Error {
    fn from(error: TokenError) -> Self {
        match &error {
            TokenError::Exposed { path, .. } => Self::exposed(&error, path),
            TokenError::Read { .. } | TokenError::Unusable => Self::new(error).hint(
                "pass the token that the nodes were started with: --token-file FILE or HELIOFS_TOKEN",
            ),
        }
    }
}

impl From<TlsError> for Error {
    fn from(error: TlsError) -> Self {
        let hint = match &error {
            TlsError::Exposed { path, .. } => return Self::exposed(&error, path),
            TlsError::Read { .. } => "`heliofs cert` creates these files".to_owned(),
            TlsError::Unfit { .. } => {
                "the certificate and the private key must match: `heliofs cert` creates both"
                    .to_owned()
            }
        };
        Self::new(error).hint(hint)
    }
}

impl From<UrlError> for Error {
    fn from(error: UrlError) -> Self {
        Self::usage(error)
    }
}
