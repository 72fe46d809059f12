//! `heliofs init creds`: stores a token where what starts with the machine looks for it.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use heliofs_sdk::internal::whole_file::PRIVATE;
use meta_client::Token;

use super::Report;
use super::place::{Place, parse_name, read_lines};
use super::systemd::{self, Service};
use crate::locate::buckets::find_keys;
use crate::locate::connect::secret_of;
use crate::show::failure::{Failure, Outcome};

/// The token that nodes and mounts look for, unless they are told of another one.
pub(super) const TOKEN: &str = "/etc/heliofs/token";

/// Who uses the token.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Role {
    /// Metadata nodes.
    Meta,
    /// A proxy.
    Proxy,
    /// A gateway.
    Gateway,
    /// Mounts in fstab.
    Mount,
}

/// Which token, and for whom.
#[derive(Args)]
pub(crate) struct Options {
    /// The kind of process that uses the token.
    role: Role,
    /// The file with the access token, or `-` for standard input [default: HELIOFS_TOKEN, then
    /// standard input].
    #[arg(long, value_name = "FILE", env = "HELIOFS_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// For a proxy or gateway, the instance name, as in heliofs-proxy@NAME [default: the role]. For
    /// a mount, store the token separately in /etc/heliofs/NAME.token.
    #[arg(long, value_parser = parse_name)]
    name: Option<String>,
    /// Also store bucket credentials for a proxy or gateway, which otherwise uses the ones in the
    /// cluster. They are read from HELIOFS_ACCESS_KEY and HELIOFS_SECRET_KEY, or from two more
    /// lines of standard input.
    #[arg(long)]
    bucket_keys: bool,
    #[command(flatten)]
    place: Place,
}

/// What was given, and how to speak of where it came from.
struct Given {
    tokens: Vec<Token>,
    from: String,
    keys: Option<(String, String)>,
}

impl Role {
    /// `None`: it has no settings of its own.
    fn service(self) -> Option<&'static Service> {
        match self {
            Self::Proxy => Some(&systemd::PROXY),
            Self::Gateway => Some(&systemd::GATEWAY),
            Self::Meta | Self::Mount => None,
        }
    }
}

impl Options {
    fn find(&self) -> Outcome<Given> {
        // Said before anything is read: whoever types a secret does it once.
        if self.bucket_keys && self.role.service().is_none() {
            return Err(Failure::usage("--bucket-keys is for proxies and gateways").hint(
                "mounts use the credentials given to `heliofs format`; save different ones with `heliofs auth`",
            ));
        }
        if self.name.is_some() && self.role == Role::Meta {
            return Err(Failure::usage("--name is for proxies, gateways and mounts")
                .hint("all nodes on a machine share the token in /etc/heliofs/token"));
        }
        let typed = Path::new("-");
        let file = self.token_file.as_deref().filter(|file| *file != typed);
        let variable = match &self.token_file {
            None => std::env::var("HELIOFS_TOKEN").ok(),
            Some(_) => None,
        };
        let mut keys = match self.bucket_keys {
            true => find_keys(&None, &None, "")?,
            false => None,
        };
        let lacks_token = file.is_none() && variable.is_none();
        let lacks_keys = self.bucket_keys && keys.is_none();
        let mut lines = match (lacks_token, lacks_keys) {
            (false, false) => Vec::new(),
            (true, false) => read_lines("the token")?,
            (false, true) => read_lines("the bucket's access key and secret key")?,
            (true, true) => read_lines("the token, the bucket's access key and secret key")?,
        };
        if lacks_keys {
            let at = lines.len().checked_sub(2).ok_or_else(|| {
                Failure::usage("no bucket credentials were given").hint(
                    "set HELIOFS_ACCESS_KEY and HELIOFS_SECRET_KEY, or pass each on a line of standard input, after the token",
                )
            })?;
            let secret = lines.remove(at + 1);
            keys = Some((lines.remove(at), secret));
        }
        let (tokens, from) = match (file, variable) {
            (Some(file), _) => (Token::list_from_file(file)?, file.display().to_string()),
            (None, Some(text)) => (Token::list(&text)?, "HELIOFS_TOKEN".to_owned()),
            (None, None) => (Token::list(&lines.join("\n"))?, "standard input".to_owned()),
        };
        Ok(Given { tokens, from, keys })
    }

    fn path(&self) -> String {
        let service = self.role.service().map(|service| service.name);
        match self.name.as_deref().or(service) {
            Some(name) => format!("/etc/heliofs/{name}.token"),
            None => TOKEN.to_owned(),
        }
    }
}

/// The text of a token file. What is there stays if only blanks differ.
fn token_text(found: Option<&[u8]>, tokens: &[Token]) -> Vec<u8> {
    let same = |found: &&[u8]| {
        let words = std::str::from_utf8(found).map(str::split_whitespace);
        words.is_ok_and(|words| words.eq(tokens.iter().map(Token::secret)))
    };
    match found.filter(same) {
        Some(found) => found.to_owned(),
        None => tokens
            .iter()
            .map(|it| secret_of(it) + "\n")
            .collect::<String>()
            .into(),
    }
}

pub(super) fn run(options: &Options) -> Outcome<Report> {
    let (place, path) = (&options.place, options.path());
    let given = options.find()?;
    let found = place.read(&path)?;
    let text = token_text(found.as_deref(), &given.tokens);
    if found.is_some_and(|found| found != text) && !place.may_replace() {
        return Err(Failure::new(format!("{} contains a different token", place.at(&path).display()))
            .hint("--force replaces it for everything that uses it; --name NAME stores a separate token for a proxy, gateway or mount"));
    }
    let mut report = Report::default();
    // Mounts run as root, and may share the file with a node.
    let owner = match options.role {
        Role::Mount => None,
        Role::Meta | Role::Proxy | Role::Gateway => Some(place.service_user()?),
    };
    place.replace(&path, &text, PRIVATE, owner, &mut report)?;
    report
        .done
        .push(format!("the token was read from {}", given.from));
    if let Some(service) = options.role.service() {
        let name = options.name.as_deref().unwrap_or(service.name);
        let mut variables = vec![("HELIOFS_TOKEN_FILE", path)];
        if let Some((access, secret)) = given.keys {
            variables.extend([
                ("HELIOFS_ACCESS_KEY", access),
                ("HELIOFS_SECRET_KEY", secret),
            ]);
        }
        let settings = systemd::set_variables(place, name, &variables, &mut report)?;
        report.next.push(service.next(place, name, &settings));
    } else if options.role == Role::Meta {
        report.next.push(systemd::next_of_node(place)?);
    } else {
        let of_its_own = match options.name {
            Some(_) => format!(" -o token-file={path}"),
            None => String::new(),
        };
        report.next.push(format!(
            "heliofs init fstab helio://HOST/VOLUME DIRECTORY --write{}{of_its_own}",
            place.flag()
        ));
    }
    Ok(report)
}
