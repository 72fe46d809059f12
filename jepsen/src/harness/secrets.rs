//! The credentials of a site, and how its processes and commands receive them.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use meta_client::{ClusterOptions, Dial, MetaUrl, Token};
use meta_transport::{Files, Tls};

use super::certificates::Certificates;
use super::profile::{Feature, Features};
use super::site::VOLUME;
use super::tokens::{Role, Tokens};
use crate::support::s3::Credentials;
use crate::support::{Cluster, Lan, Mount, Ran, scratch};

/// Credentials for the volume's bucket: writable ones, and optionally read-only ones after them.
#[derive(Clone)]
pub(crate) struct BucketCredentials(pub(crate) Vec<Credentials>);

impl BucketCredentials {
    pub(crate) fn new(features: &Features) -> Self {
        let new = |read_only| Credentials {
            access_key: random_secret(),
            secret_key: random_secret(),
            read_only,
        };
        let reader = features
            .has(Feature::ReadOnlyCredentials)
            .then(|| new(true));
        Self([new(false)].into_iter().chain(reader).collect())
    }

    pub(crate) fn writer(&self) -> &Credentials {
        &self.0[0]
    }

    pub(crate) fn writer_flags(&self) -> String {
        let writer = self.writer();
        format!(
            "--access-key {} --secret-key {}",
            writer.access_key, writer.secret_key
        )
    }
}

/// The optional parts exist if their feature is enabled.
pub(crate) struct Secrets {
    pub(crate) bucket: BucketCredentials,
    pub(crate) certificates: Option<Certificates>,
    pub(crate) tokens: Option<Tokens>,
    pub(crate) passphrase_file: Option<PathBuf>,
    seal_key_file: Option<PathBuf>,
    directory: tempfile::TempDir,
}

impl Secrets {
    pub(crate) fn new(features: &Features) -> Self {
        let directory = scratch();
        let file = |feature, name| {
            let file = features.has(feature).then(|| directory.path().join(name));
            file.inspect(|file| write_secret(file, &random_secret()))
        };
        Self {
            bucket: BucketCredentials::new(features),
            certificates: features.has(Feature::Tls).then(Certificates::new),
            tokens: features.has(Feature::Tokens).then(Tokens::new),
            passphrase_file: file(Feature::Encryption, "passphrase"),
            seal_key_file: file(Feature::SealedSecrets, "seal-key"),
            directory,
        }
    }

    pub(crate) fn ca(&self) -> Option<PathBuf> {
        self.certificates.as_ref().map(Certificates::trusted)
    }

    /// The TLS flags of a node, proxy or gateway in this network.
    pub(crate) fn server_flags(&self, lan: &Lan) -> String {
        let certificates = self.certificates.as_ref();
        certificates.map_or_else(String::new, |it| it.server_flags(lan))
    }

    /// The flags of `format` and `config` that set all of the bucket's credentials.
    pub(crate) fn bucket_flags(&self) -> String {
        let mut flags = self.bucket.writer_flags();
        if let Some(reader) = self.bucket.0.get(1) {
            let file = self.directory.path().join("read-only-secret-key");
            write_secret(&file, &reader.secret_key);
            flags += &format!(
                " --read-only-access-key {} --read-only-secret-key-file {}",
                reader.access_key,
                file.display()
            );
        }
        flags
    }

    pub(crate) fn passphrase_flag(&self) -> String {
        flag("--passphrase-file", self.passphrase_file.as_deref())
    }

    /// The token that a client of this kind presents to `cluster`.
    pub(crate) fn token_file(&self, role: Role, cluster: &Cluster) -> PathBuf {
        let tokens = self.tokens.as_ref();
        tokens.map_or_else(|| cluster.token_file.clone(), |it| it.file(role))
    }

    /// Starts a node on each host of `lan`. `place` may choose the data directory for a node id.
    pub(crate) fn start_cluster(
        &self,
        lan: &Lan,
        place: impl Fn(u64) -> Option<PathBuf>,
        flags: &str,
    ) -> Cluster {
        let seal = flag("--seal-key-file", self.seal_key_file.as_deref());
        let flags = format!("{flags} {seal} {}", self.server_flags(lan));
        let cluster = Cluster::placed_in_lan(lan, |id, _| place(id), &words(&flags));
        if let Some(tokens) = &self.tokens {
            tokens.replace_cluster_secret(&cluster);
        }
        cluster
    }

    pub(crate) fn mount(&self, url: &str, token_file: &Path, flags: &str) -> Mount {
        let ca = flag("--tls-ca", self.ca().as_deref());
        let flags = format!("{flags} {ca} {}", self.passphrase_flag());
        Mount::at(url, token_file, None, &words(&flags))
    }

    /// A handle for calls from this process.
    pub(crate) fn connect(&self, cluster: &Cluster, role: Role) -> meta_client::Cluster {
        let url: MetaUrl = cluster.url().parse().expect("the cluster's URL is valid");
        let token = Token::from_file(&self.token_file(role, cluster));
        let tls = self
            .ca()
            .map(|ca| Tls::load(Files { ca, own: None }, false));
        let options = ClusterOptions {
            dial: Dial::new(tls.transpose().expect("the CA is valid")),
            ..ClusterOptions::default()
        };
        meta_client::Cluster::new(url.peers, token.expect("the token is valid"), options)
    }

    /// Errors: the output of `fsck`, if it finds damage or fails.
    pub(crate) fn fsck(&self, cluster: &Cluster, level: &str) -> Result<(), String> {
        let (url, passphrase) = (cluster.volume_url(VOLUME), self.passphrase_flag());
        operate(cluster, &format!("fsck {url} --level {level} {passphrase}")).map(drop)
    }
}

/// Runs `heliofs` as the administrator of `cluster`.
///
/// Errors: the command line and its output, if it fails.
pub(crate) fn operate(cluster: &Cluster, line: &str) -> Result<Ran, String> {
    let ran = cluster.run(&words(line));
    match ran.code {
        0 => Ok(ran),
        _ => Err(format!(
            "{line}: {:.500} {}",
            ran.out.trim(),
            ran.err.trim()
        )),
    }
}

/// As [`operate`], but panics if the command fails.
pub(crate) fn must(cluster: &Cluster, line: &str) -> Ran {
    operate(cluster, line).unwrap_or_else(|why| panic!("{why}"))
}

/// Splits a command line. Paths inside a run contain no spaces, wherever its folder is.
pub(crate) fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// A request for `HOST:PORT/PATH` that fails on HTTP errors. It uses TLS if there is a CA.
pub(crate) fn curl(ca: Option<&Path>, target: &str) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["-fsSm", "50"]);
    match ca {
        Some(ca) => curl
            .arg(format!("https://{target}"))
            .arg("--cacert")
            .arg(ca),
        None => curl.arg(format!("http://{target}")),
    };
    curl
}

/// As [`curl`], signed for S3 with `ACCESS-KEY:SECRET-KEY`.
pub(crate) fn signed_curl(ca: Option<&Path>, target: &str, key: &str) -> Command {
    let mut curl = curl(ca, target);
    curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", key])
        .args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
    curl
}

fn flag(name: &str, file: Option<&Path>) -> String {
    file.map_or_else(String::new, |file| format!("{name} {}", file.display()))
}

pub(crate) fn random_secret() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Atomically replaces a file with one that only its owner can read.
pub(crate) fn write_secret(path: &Path, text: &str) {
    let directory = path.parent().expect("a file is in a directory");
    let mut file = tempfile::NamedTempFile::new_in(directory).expect("the local disk works");
    file.write_all(text.as_bytes())
        .expect("the local disk works");
    file.persist(path).expect("the local disk works");
}
