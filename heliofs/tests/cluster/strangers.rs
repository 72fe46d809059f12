//! Every call of a node and every route of a proxy and a gateway, asked by all who must get nothing.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::gateway::served::{Gateway, secret_key};
use crate::support::edge::{Edge, VOLUME};
use crate::support::token::{keep, token};
use crate::support::{Proxy, noise, scratch, wait_for};

/// A file's name, and again and again its content.
const PRIVATE: &str = "nobodys-business";
const WITHIN: Duration = Duration::from_secs(60);
const METHODS: [&str; 4] = ["GET", "PUT", "POST", "DELETE"];

/// The servers of one volume, with TLS.
struct Servers {
    gateway: Gateway,
    proxy: Proxy,
    edge: Edge,
    folder: tempfile::TempDir,
}

/// Who asks: the name of a token, its file, whether with a certificate of another CA, and the token's secret key.
struct Caller(&'static str, Option<PathBuf>, bool, String);

impl Servers {
    fn start() -> Self {
        crate::support::always_upload();
        let (mut edge, folder) = (Edge::start(Duration::ZERO), scratch());
        let mount = edge.cluster.mount(VOLUME);
        fs::create_dir(mount.join("bucket")).unwrap();
        fs::write(mount.join("bucket").join(PRIVATE), PRIVATE.repeat(1_000)).unwrap();
        mount.unmount();
        let file = |name: &str| format!("{}/{name}", folder.path().display());
        for ca in ["own", "foreign"] {
            edge.cluster
                .run(&["cert", "create", "127.0.0.1", "--dir", &file(ca)])
                .success();
        }
        // A gRPC message whose first field names the volume, as that of most requests does.
        let length = VOLUME.len() as u8;
        fs::write(
            file("message"),
            [&[0, 0, 0, 0, length + 2, 0x0a, length], VOLUME.as_bytes()].concat(),
        )
        .unwrap();
        let tls = [
            "--tls-ca",
            &file("own/ca.pem"),
            "--tls-cert",
            &file("own/127.0.0.1.pem"),
        ];
        edge.cluster.stop_node(0);
        edge.cluster.flags = tls.map(str::to_owned).to_vec();
        edge.cluster.start_node(0);
        Self {
            gateway: Gateway::of(&edge.cluster, VOLUME, &tls),
            proxy: edge.proxy_with(Path::new(&file("cache")), &tls),
            edge,
            folder,
        }
    }

    /// Of node, proxy and gateway.
    fn addresses(&self) -> [String; 3] {
        [
            &self.edge.cluster.url(),
            &self.proxy.address,
            &self.gateway.url,
        ]
        .map(|url| url.rsplit('/').next().unwrap().to_owned())
    }

    /// Headers and body; nothing if the connection is refused.
    fn curl(&self, caller: &Caller, (server, path): (usize, &str), more: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.current_dir(self.folder.path()).args([
            "-si",
            "--max-time",
            "10",
            "--cacert",
            "own/ca.pem",
        ]);
        if caller.2 {
            curl.args([
                "--cert",
                "foreign/127.0.0.1.pem",
                "--key",
                "foreign/127.0.0.1.key",
            ]);
        }
        let ran = curl
            .args(more)
            .arg(format!("https://{}{path}", self.addresses()[server]))
            .output();
        String::from_utf8_lossy(&ran.unwrap().stdout).into_owned()
    }

    /// curl may drop a refusal that comes before its body is sent.
    fn node(&self, caller: &Caller, call: &str, with_body: bool) -> String {
        let grpc = "content-type: application/grpc";
        let [how, what] = if with_body {
            ["--data-binary", "@message"]
        } else {
            ["-X", "POST"]
        };
        self.curl(
            caller,
            (0, call),
            &["--http2", "-H", grpc, "-H", &caller.bearer(), how, what],
        )
    }

    /// The node's answers to all calls without a body. One curl asks for all, because starting it costs more than a call.
    fn all_calls(&self, caller: &Caller) -> Vec<String> {
        const END: &str = "<end of the answer>";
        let (last, others) = heliofs_proto::CALLS.split_last().unwrap();
        let ([node, ..], bearer) = (self.addresses(), caller.bearer());
        let urls: Vec<String> = others
            .iter()
            .map(|call| format!("https://{node}{call}"))
            .collect();
        let grpc = "content-type: application/grpc";
        let mut more = vec![
            "--http2",
            "-H",
            grpc,
            "-H",
            bearer.as_str(),
            "-X",
            "POST",
            "-w",
            END,
        ];
        more.extend(urls.iter().map(String::as_str));
        let all = self.curl(caller, (0, *last), &more);
        let answers: Vec<String> = all.split_terminator(END).map(str::to_owned).collect();
        assert_eq!(answers.len(), heliofs_proto::CALLS.len(), "{all}");
        answers
    }

    fn proxy(&self, caller: &Caller, method: &str, path: &str) -> String {
        self.curl(caller, (1, path), &["-X", method, "-H", &caller.bearer()])
    }

    fn s3(&self, caller: &Caller, method: &str, path: &str) -> String {
        let user = format!("{}:{}", caller.0, caller.key());
        let unsigned = "x-amz-content-sha256: UNSIGNED-PAYLOAD";
        let all = [
            "-X",
            method,
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
            "--user",
            &user,
            "-H",
            unsigned,
        ];
        self.curl(
            caller,
            (2, path),
            if caller.1.is_some() { &all } else { &all[..2] },
        )
    }

    fn swift(&self, caller: &Caller, method: &str, path: &str) -> String {
        let key = caller.key();
        let [user, key, token] = [("user", caller.0), ("key", &key), ("token", &key)]
            .map(|(name, value)| format!("x-auth-{name}: {value}"));
        self.curl(
            caller,
            (2, path),
            &["-X", method, "-H", &user, "-H", &key, "-H", &token],
        )
    }

    /// What proxy and gateway answer on all their routes.
    fn routes(&self, caller: &Caller) -> Vec<String> {
        let (segment, object) = (self.edge.object().0, format!("/bucket/{PRIVATE}"));
        let mut answers = vec![self.swift(caller, "GET", "/auth/v1.0")];
        for method in METHODS {
            // The token of a directory comes with the bucket's keys, and so with its objects.
            if caller.0 != "directory" {
                answers.extend(
                    ["/", "/metrics", &segment, &format!("/{VOLUME}/dirty")]
                        .map(|path| self.proxy(caller, method, path)),
                );
            }
            for path in ["/", "/bucket", &object] {
                answers.push(self.s3(caller, method, path));
                answers.push(self.swift(caller, method, &format!("/v1/AUTH_{VOLUME}{path}")));
            }
        }
        answers
    }
}

impl Caller {
    fn new(name: &'static str, token: Option<PathBuf>, is_foreign: bool) -> Self {
        let key = token.as_deref().map(secret_key).unwrap_or_default();
        Self(name, token, is_foreign, key)
    }

    /// Without a value curl leaves a header out.
    fn bearer(&self) -> String {
        let text = self
            .1
            .as_ref()
            .map(|file| format!("Bearer {}", fs::read_to_string(file).unwrap().trim()));
        format!("authorization:{}", text.unwrap_or_default())
    }

    fn key(&self) -> String {
        self.3.clone()
    }
}

/// Bytes that mean nothing: by themselves, and behind the beginnings of TLS, HTTP/1 and HTTP/2.
fn babble(address: &str) {
    for (seed, begin) in (1..).zip([
        "",
        "\x16\x03\x01",
        "GET / HTTP/1.1\r\n",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    ]) {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(WITHIN)).unwrap();
        stream
            .write_all(&[begin.as_bytes(), &noise(1_000, seed)].concat())
            .unwrap();
        let mut answer = Vec::new();
        let ended = stream
            .shutdown(Shutdown::Write)
            .and_then(|()| stream.read_to_end(&mut answer));
        assert!(
            !ended.is_err_and(|it| it.kind() == std::io::ErrorKind::WouldBlock),
            "{address} keeps the connection"
        );
        assert!(answer.len() < 300, "{address}: {answer:?}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn no_server_gives_a_stranger_anything() {
    let servers = Servers::start();
    let cluster = &servers.edge.cluster;
    cluster.format_file("other", &[]);
    let with = |name, flags: &[&str]| Caller::new(name, Some(token(cluster, name, flags)), false);
    let wrong = cluster.directory.join("wrong");
    keep(&wrong, &"f".repeat(32));
    let unknown = [
        with("expired", &[VOLUME, "--expires", "3s"]),
        with("revoked", &[VOLUME]),
        Caller::new("heliofs", Some(wrong), false),
        Caller::new("nobody", None, false),
        Caller::new("foreign", None, true),
    ];
    let limited = [
        with("other", &["other"]),
        with("directory", &[VOLUME, "--directory", "/own"]),
    ];
    cluster.admin("delete token revoked").success();
    let (settings, object) = ("/heliofs.v1.Admin/GetVolume", format!("/bucket/{PRIVATE}"));
    let is_unknown = |answer: &str| answer.contains("grpc-status: 16");
    for caller in &unknown[..2] {
        wait_for("the token's end", WITHIN, || {
            (is_unknown(&servers.node(caller, settings, false))
                && servers.s3(caller, "GET", &object).contains(" 403 "))
            .then_some(())
        });
    }

    let bucket = servers.edge.link.address().to_string();
    for caller in &unknown {
        for (call, answer) in heliofs_proto::CALLS.iter().zip(servers.all_calls(caller)) {
            assert!(
                is_unknown(&answer) || caller.2 && answer.is_empty(),
                "{call} to {}: {answer}",
                caller.0
            );
        }
    }
    for call in heliofs_proto::CALLS {
        let [other, directory] = limited
            .each_ref()
            .map(|caller| servers.node(caller, call, true));
        assert!(
            !other.contains(PRIVATE) && !other.contains(&bucket),
            "{call}: {other}"
        );
        assert!(!directory.contains(PRIVATE), "{call}: {directory}");
    }
    for caller in unknown.iter().chain(&limited) {
        for answer in servers.routes(caller) {
            // No such operation, or not for this caller.
            let is_refused = matches!(
                answer.split(' ').nth(1),
                Some("401" | "403" | "405" | "501")
            );
            assert!(
                is_refused || caller.2 && answer.is_empty(),
                "{}: {answer}",
                caller.0
            );
        }
    }
    servers
        .addresses()
        .iter()
        .for_each(|address| babble(address));

    // All is still there, for who may have it.
    let owner = Caller::new("heliofs", Some(cluster.token_file.clone()), false);
    assert!(servers.node(&owner, settings, true).contains(&bucket));
    assert!(
        servers
            .proxy(&owner, "GET", &servers.edge.object().0)
            .contains(PRIVATE)
    );
    assert!(
        servers
            .s3(&owner, "GET", &object)
            .ends_with(&PRIVATE.repeat(1_000))
    );
    assert!(servers.swift(&owner, "GET", "/auth/v1.0").contains(VOLUME));
}
