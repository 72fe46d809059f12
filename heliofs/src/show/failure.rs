//! Errors as a user meets them: what went wrong, what to do next, and an exit code.

use std::any::Any;
use std::path::Path;
use std::process::ExitCode;
use std::{fmt, io};

use blockstore::StoreError;
use meta_client::{AttachError, ClientError, ClusterError, TokenError, UrlError};
use meta_transport::TlsError;
use nix::errno::Errno;

/// The command was understood and did not succeed.
const FAILED: u8 = 1;
/// What was typed makes no sense; clap uses the same number.
const USAGE: u8 = 2;
/// Two things that should be equal are not.
const DIFFERS: u8 = 2;

/// A check has found damage that is left; fsck(8) of other file systems uses the same number.
const DAMAGED: u8 = 4;

/// Why a command ends without success.
#[derive(Debug)]
pub(crate) struct Failure {
    message: String,
    hint: Option<String>,
    code: u8,
}

/// The result of a command.
pub(crate) type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    /// The command failed.
    pub(crate) fn new(message: impl fmt::Display) -> Self {
        Self {
            message: message.to_string(),
            hint: None,
            code: FAILED,
        }
    }

    /// What was typed is wrong.
    pub(crate) fn usage(message: impl fmt::Display) -> Self {
        Self {
            code: USAGE,
            ..Self::new(message).hint("--help shows what can be given")
        }
    }

    /// A comparison found differences; scripts tell them from failures by the exit code.
    pub(crate) fn differs(message: impl fmt::Display) -> Self {
        Self {
            code: DIFFERS,
            ..Self::new(message)
        }
    }

    /// Damage was found.
    pub(crate) fn damaged(message: impl fmt::Display) -> Self {
        Self {
            code: DAMAGED,
            ..Self::new(message)
        }
    }

    /// What to do next.
    #[must_use]
    pub(crate) fn hint(mut self, hint: impl fmt::Display) -> Self {
        self.hint = Some(hint.to_string());
        self
    }

    /// Because of an error of the system: what to do about it, if that is known.
    pub(crate) fn of_system(self, kind: io::ErrorKind) -> Self {
        match system_hint(kind) {
            Some(hint) => self.hint(hint),
            None => self,
        }
    }

    /// What went wrong, without what to do next.
    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// As JSON, for `--json` and for the parent of a background mount.
    pub(crate) fn to_json(&self) -> serde_json::Value {
        serde_json::json!({ "error": self.message, "hint": self.hint, "code": self.code })
    }

    /// What [`Failure::to_json`] wrote.
    pub(crate) fn from_json(value: &serde_json::Value) -> Option<Self> {
        Some(Self {
            message: value.get("error")?.as_str()?.to_owned(),
            hint: value
                .get("hint")
                .and_then(|hint| hint.as_str())
                .map(str::to_owned),
            code: value.get("code")?.as_u64()?.try_into().ok()?,
        })
    }

    /// Prints it and gives the exit code.
    pub(crate) fn report(&self, json: bool) -> ExitCode {
        if json {
            eprintln!("{}", self.to_json());
        } else {
            eprintln!("error: {}", self.message);
            if let Some(hint) = &self.hint {
                eprintln!("hint: {hint}");
            }
        }
        self.exit_code()
    }

    /// 1, 2 or 4.
    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.code)
    }
}

/// What to do about an error of the system that says nothing of it itself.
fn system_hint(kind: io::ErrorKind) -> Option<&'static str> {
    Some(match kind {
        io::ErrorKind::PermissionDenied => "try again as root, or as the owner",
        io::ErrorKind::NotFound => "is the path right, and does its directory exist?",
        io::ErrorKind::FileTooLarge => "check that this is the right file",
        io::ErrorKind::StorageFull => "free some space on that disk",
        io::ErrorKind::ReadOnlyFilesystem => "choose a place that can be written to",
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
pub(crate) trait While<T> {
    /// `doing` reads "cannot {doing}: {why}".
    fn while_(self, doing: impl fmt::Display) -> Outcome<T>;
}

impl<T, E: fmt::Display + 'static> While<T> for Result<T, E> {
    fn while_(self, doing: impl fmt::Display) -> Outcome<T> {
        self.map_err(|error| {
            let any: &dyn Any = &error;
            let kind = match any.downcast_ref::<Errno>() {
                Some(errno) => Some(io::Error::from(*errno).kind()),
                None => any.downcast_ref::<io::Error>().map(io::Error::kind),
            };
            let failure = Failure::new(format!("cannot {doing}: {error}"));
            match kind {
                Some(kind) => failure.of_system(kind),
                None => failure,
            }
        })
    }
}

impl From<ClusterError> for Failure {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::NoNode { peers, detail } => {
                Self::new(format!("no metadata node answered at {peers} ({detail})"))
                    .hint("is one running (`heliofs meta`), and is the address right?")
            }
            ClusterError::NoLeader { peers, waited, detail } => Self::new(format!(
                "no leader at {peers} within {:.0} s ({detail})",
                waited.as_secs_f64()
            ))
            .hint("a majority of the nodes must run: `heliofs raft status` shows which do, and what to do"),
            ClusterError::Unknown { peer, call, detail } => Self::new(format!(
                "{peer} did not answer {call}, which may have taken effect ({detail})"
            ))
            .hint("look with `heliofs status` before trying again"),
            ClusterError::TokenRefused { peer } => {
                Self::new(format!("{peer} refused the cluster token"))
                    .hint("pass the token that the node was started with: --token-file FILE or HELIOFS_TOKEN; of a mirror's source: --mirror-token-file FILE")
            }
            ClusterError::Untrusted { peer, why } => {
                Self::new(format!("no connection to {peer}: {why}")).hint(why.advice())
            }
            ClusterError::Denied(message) => Self::new(message)
                .hint("`heliofs admin list token META-URL`, with an admin token, shows what each is good for"),
            ClusterError::NotFound(message) => {
                Self::new(message).hint("`heliofs status META-URL` lists what there is")
            }
            // As tonic says that the answer was plain HTTP.
            ClusterError::Invalid(message) if message.starts_with("grpc-status header missing") => {
                Self::new("a web server answered at this address, and no metadata node")
                    .hint("a META-URL has the port of the nodes' --listen, 7870 by default")
            }
            ClusterError::Invalid(message) => Self::new(message)
                .hint("`heliofs status META-URL` shows what there is now"),
            ClusterError::OtherHistory(message) => Self::new(message)
                .hint("`heliofs status` shows where each volume is now"),
            ClusterError::Trimmed(message) => {
                Self::new(format!("the changelog no longer reaches back that far: {message}"))
                    .hint("begin at a later position; `heliofs status` shows each volume's")
            }
        }
    }
}

impl From<AttachError> for Failure {
    fn from(error: AttachError) -> Self {
        match error {
            AttachError::Cluster(error) => error.into(),
            AttachError::NoVolume { volume, .. } => Self::no_volume(&volume),
        }
    }
}

impl Failure {
    /// The volume has nothing at that path.
    pub(crate) fn no_file(shown: impl fmt::Display) -> Self {
        Self::new(format!("{shown}: no such file or directory")).hint(
            "a path lies in a mount, or begins at the volume's root after helio://HOST/VOLUME",
        )
    }

    /// Others can read what should be a secret's file.
    pub(crate) fn exposed(message: impl fmt::Display, path: &Path) -> Self {
        let shown = path.display();
        match path.is_dir() {
            true => Self::new(format!("{shown} is a directory")).hint("name the secret's file"),
            false => Self::new(message).hint(format!("chmod 600 {shown}")),
        }
    }

    /// The settings in `text` were refused: perhaps for what word processors and web pages make of quotes and spaces.
    #[must_use]
    pub(crate) fn of_settings(self, text: &str) -> Self {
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
    pub(crate) fn no_mirror(name: &str) -> Self {
        Self::new(format!("{name} is no mirror")).hint(
            "give the META-URL of the mirror's cluster: `heliofs mirror status` lists its mirrors",
        )
    }

    /// The cluster has no volume of that name.
    pub(crate) fn no_volume(name: &str) -> Self {
        Self::new(format!("the cluster has no volume `{name}`"))
            .hint("`heliofs status META-URL` lists the volumes; `heliofs format` creates one")
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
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
                .hint("try again; `heliofs raft status` shows whether the cluster is well"),
        }
    }
}

/// Where a bucket's keys are found.
const KEYS: &str = "keys come from --access-key with HELIOFS_SECRET_KEY or --secret-key-file, or were saved by `heliofs auth`; `heliofs config` shows a volume's";

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        let hint = match &error {
            StoreError::Denied { operation, .. } if operation.contains("key") => {
                "give what opens this volume: --passphrase-file FILE or HELIOFS_PASSPHRASE; --encrypt-key FILE, whose own passphrase is in HELIOFS_KEY_PASSPHRASE"
            }
            StoreError::Denied { detail, .. } => {
                let message = error.to_string();
                // What was refused, then what to do about it.
                let Some((_, advice)) = detail.rsplit_once("; ") else {
                    return Self::new(message).hint(KEYS);
                };
                let said = message.strip_suffix(&format!("; {advice}"));
                let failure = Self::new(said.unwrap_or(&message));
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
            StoreError::Corrupt { .. } => {
                "`heliofs fsck --level data` names the files that are hit"
            }
        };
        Self::new(&error).hint(hint)
    }
}

impl From<TokenError> for Failure {
    fn from(error: TokenError) -> Self {
        match &error {
            TokenError::Exposed { path, .. } => Self::exposed(&error, path),
            TokenError::Read { .. } | TokenError::Unusable => Self::new(error).hint(
                "pass the token that the nodes were started with: --token-file FILE or HELIOFS_TOKEN",
            ),
        }
    }
}

impl From<TlsError> for Failure {
    fn from(error: TlsError) -> Self {
        let hint = match &error {
            TlsError::Exposed { path, .. } => return Self::exposed(&error, path),
            TlsError::Read { .. } => "`heliofs cert` makes such files".to_owned(),
            TlsError::Unfit { .. } => {
                "a certificate goes with the key that it was made for: `heliofs cert` makes both"
                    .to_owned()
            }
        };
        Self::new(error).hint(hint)
    }
}

impl From<UrlError> for Failure {
    fn from(error: UrlError) -> Self {
        Self::usage(error)
    }
}
