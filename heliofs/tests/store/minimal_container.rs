//! What a container offers: no CA store, a private CA, and secrets with mode 0440.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::support::cluster::{HELIOFS, run};
use crate::support::odd_s3::OddS3;
use crate::support::{
    Cluster, Mount, Process, Ran, free_ports, need_root_and_fuse, noise, scratch,
};

/// Arguments of `env` that hide the system's CA store and provide credentials.
const BARE: [&str; 7] = [
    "--unset=AWS_CA_BUNDLE",
    "SSL_CERT_FILE=/dev/null",
    "SSL_CERT_DIR=/nonexistent",
    "HELIOFS_ACCESS_KEY=key",
    "HELIOFS_SECRET_KEY=secret",
    "HELIOFS_ACCESS_KEY2=key",
    "HELIOFS_SECRET_KEY2=secret",
];

fn bare(variables: &[&str], arguments: &[&str]) -> Ran {
    let mut command = Command::new("env");
    command.args(BARE).args(variables);
    run(command.arg(HELIOFS).args(arguments))
}

fn text(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}

/// Creates `ca.pem`, `127.0.0.1.pem` and `127.0.0.1.key`.
fn certificates() -> tempfile::TempDir {
    let directory = scratch();
    let path = text(directory.path());
    bare(&[], &["cert", "create", "--dir", &path, "127.0.0.1"]).success();
    directory
}

/// An S3 server whose certificate comes from a private CA.
struct PrivateS3 {
    s3: OddS3,
    url: String,
    ca: String,
    directory: tempfile::TempDir,
    _runtime: Runtime,
}

impl PrivateS3 {
    fn start() -> Self {
        let (s3, directory) = (OddS3::start(&[]), certificates());
        let file = |name: &str| directory.path().join(name);
        let certificate = CertificateDer::from_pem_file(file("127.0.0.1.pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(file("127.0.0.1.key")).unwrap();
        let provider = Arc::new(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions().unwrap();
        let config = config.with_no_client_auth();
        let config = config.with_single_cert(vec![certificate], key).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("https://{}/b/", listener.local_addr().unwrap());
        let port = s3.port();
        runtime.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let handshake = acceptor.accept(client);
                tokio::spawn(async move {
                    let mut client = handshake.await?;
                    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
        });
        Self {
            s3,
            url,
            ca: text(&file("ca.pem")),
            directory,
            _runtime: runtime,
        }
    }
}

#[test]
fn a_private_ca_is_trusted_through_the_flag_or_either_variable() {
    let server = PrivateS3::start();
    let source = scratch();
    // A large upload has an HTTP client of its own, and so has the check of the bucket.
    fs::write(source.path().join("large"), noise(200_000, 1)).unwrap();
    let from = text(source.path());
    let sync = ["sync", "--force-update", &from, &server.url];
    bare(&[], &[&sync[..], &["--bucket-ca", &server.ca]].concat()).success();
    assert_eq!(server.s3.get("b/large").unwrap().len(), 200_000);
    // The second run has a system store with another CA, to which the private one is added.
    let other = certificates();
    let system = format!("SSL_CERT_FILE={}/ca.pem", text(other.path()));
    bare(&[&format!("HELIOFS_BUCKET_CA={}", server.ca)], &sync).success();
    bare(&[&format!("AWS_CA_BUNDLE={}", server.ca), &system], &sync).success();
    server.s3.take_heads();
    bare(&[&system], &sync).failure(1, "not signed by a trusted CA");
    assert_eq!(server.s3.take_heads(), [""; 0]);
}

#[test]
fn a_missing_or_unusable_ca_is_an_error_only_for_a_bucket_with_tls() {
    let (server, copy) = (PrivateS3::start(), scratch());
    let to = text(copy.path());
    let sync = ["sync", &server.url, &to];
    bare(&[], &sync).failure(2, "no CA certificates");
    let damaged = text(&server.directory.path().join("damaged"));
    let pem = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    fs::write(&damaged, pem).unwrap();
    for (file, message) in [
        (damaged.as_str(), "damaged certificate"),
        ("/dev/null", "no certificate"),
        ("/dev/zero", "too large"),
        ("/nonexistent", "No such file"),
    ] {
        bare(&[&format!("HELIOFS_BUCKET_CA={file}")], &sync).failure(1, message);
        let bundle = format!("AWS_CA_BUNDLE={file}");
        bare(&[&bundle], &sync).failure(2, message);
        bare(&[&bundle], &["sync", &to, &server.s3.url("b/")]).success();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_works_without_a_ca_store_over_plain_http_a_private_ca_and_a_proxy() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let server = PrivateS3::start();
    let token = format!("HELIOFS_TOKEN_FILE={}", text(&cluster.token_file));
    let (url, ca) = (cluster.url(), format!("HELIOFS_BUCKET_CA={}", server.ca));
    let format = |name, bucket, variables| {
        let storage = ["--storage", "s3", "--bucket", bucket];
        bare(variables, &[&["format", &url, name][..], &storage].concat()).success();
    };
    let (plain, with_token, with_ca) = (server.s3.url("b"), [&*token], [&*token, &*ca]);
    format("plain", &plain, &with_token[..]);
    format("private", &server.url, &with_ca[..]);
    let (directory, address) = (scratch(), format!("127.0.0.1:{}", free_ports(1)[0]));
    let log = directory.path().join("log");
    let proxy = Process::start("proxy", &log, Path::new("env"), |command| {
        command
            .args(BARE)
            .args([&token, HELIOFS, "proxy", &cluster.volume_url("plain")])
            .args(["--bind-addr", &address, "--disk-folder"])
            .arg(directory.path().join("cache"));
    });
    proxy.wait_for_line(&address);
    let wrapper = [&["env"][..], &BARE].concat();
    let option = format!("bucket-ca={}", server.ca);
    for (volume, flags) in [
        ("plain", ["--proxy-group", &address]),
        ("private", ["-o", &option]),
    ] {
        let mount = Mount::wrapped(&wrapper, &cluster, volume, &flags);
        fs::write(mount.join("file"), noise(200_000, 2)).unwrap();
        mount.unmount();
        let mount = Mount::wrapped(&wrapper, &cluster, volume, &flags);
        assert!(fs::read(mount.join("file")).unwrap() == noise(200_000, 2));
        mount.unmount();
        let fsck = ["fsck", &cluster.volume_url(volume), "--level", "data"];
        bare(&with_ca, &fsck).success();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_background_mount_finds_a_ca_that_is_named_by_a_relative_path() {
    crate::support::always_upload();
    need_root_and_fuse();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let (server, directory) = (PrivateS3::start(), scratch());
    let token = format!("HELIOFS_TOKEN_FILE={}", text(&cluster.token_file));
    let heliofs = |variable: &str, arguments: &[&str]| {
        let mut command = Command::new("env");
        command.current_dir(server.directory.path()).args(BARE);
        run(command.args([&token, variable, HELIOFS]).args(arguments))
    };
    let (bundle, none) = ("AWS_CA_BUNDLE=ca.pem", "AWS_CA_BUNDLE=");
    let format = ["format", &cluster.url(), "photos", "--storage", "s3"];
    heliofs(bundle, &[&format[..], &["--bucket", &server.url]].concat()).success();
    let [point, cache, log] = ["mnt", "cache", "log"].map(|it| text(&directory.path().join(it)));
    fs::create_dir(&point).unwrap();
    let mount = ["mount", "-d", &cluster.volume_url("photos"), &point];
    let files = ["--cache-dir", &cache, "--log-file", &log];
    for (variable, flags) in [
        (bundle, &[][..]),
        (none, &["--bucket-ca", "ca.pem"]),
        (none, &["-o", "bucket-ca=ca.pem"]),
    ] {
        heliofs(variable, &[&mount, &files, flags].concat()).success();
        let stored = fs::write(format!("{point}/file"), noise(100_000, 3));
        heliofs(none, &["umount", "--flush", &point]).success();
        stored.unwrap();
    }
}

#[test]
fn every_kind_of_secret_may_have_mode_0440() {
    let directory = certificates();
    let file = |name: &str| text(&directory.path().join(name));
    for name in ["token", "seal", "passphrase", "secret"] {
        fs::write(file(name), "0123456789abcdef".repeat(4)).unwrap();
    }
    for name in ["token", "seal", "passphrase", "secret", "127.0.0.1.key"] {
        fs::set_permissions(file(name), Permissions::from_mode(0o440)).unwrap();
    }
    let address = format!("127.0.0.1:{}", free_ports(1)[0]);
    let access = ["--token-file", &file("token"), "--tls-ca", &file("ca.pem")];
    let log = directory.path().join("log");
    let node = Process::start("node", &log, Path::new(HELIOFS), |command| {
        command
            .args(["meta", "--id", "1", "--init", "--listen", &address])
            .args([
                "--data-dir",
                &file("data"),
                "--seal-key-file",
                &file("seal"),
            ])
            .args(["--tls-cert", &file("127.0.0.1.pem")])
            .args(access);
    });
    node.wait_for_line(&address);
    let s3 = OddS3::start(&[]);
    let format = [
        &["format", &format!("helio://{address}"), "photos"][..],
        &["--storage", "s3", "--bucket", &s3.url("b")],
        &["--secret-key-file", &file("secret")],
        &["--encrypt", "--passphrase-file", &file("passphrase")],
        &access,
    ]
    .concat()
    .join("\n");
    bare(&[], &format.lines().collect::<Vec<_>>()).success();
}
