//! A small S3 server in memory that behaves as some real ones do, and as the one that we test with does not.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use super::cluster::run;
use super::faults::{Request, read_request};

pub const CRC: &str = "x-amz-checksum-crc64nvme";

/// What a server does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Habit {
    /// POST ?delete is not implemented: Google, Alibaba.
    NoBulkDelete,
    /// The conditions of puts are ignored: Google, MinIO until 2024.
    NoConditions,
    /// A missing object is answered as a forbidden one: Amazon, to keys without s3:ListBucket.
    NoListing,
    /// Buckets must be in front of the host: Alibaba, Tencent.
    HostStyle,
    /// HEAD of the bucket has this answer, which names the region eu-central-1.
    Head(u16),
    /// Listings hold the key `a//b`, too.
    OddKey,
    /// The bucket keeps versions.
    Versions,
    /// Others than this access key are refused.
    Keys(String),
    /// This access key may only read.
    ReadOnly(String),
    /// Object Lock: a put needs a checksum.
    Lock,
    /// A put with this header fails with status 400, this code and this message.
    RejectsHeader(&'static str, &'static str, &'static str),
    /// A put's [`CRC`] is returned, as by stores that verify it.
    ReturnsCrc,
    /// This access key has expired.
    Expired(&'static str),
    /// Requests that begin so are denied.
    Forbids(&'static str),
    /// Listings have the header of a heliofs gateway, but no location is served.
    EarlierGateway,
    /// Listings are in descending order.
    Unordered,
    /// A proxy responds with this status and a web page to the next request that begins so.
    Intercepts(&'static str, u16),
    /// `If-Match` is compared with the ETag without its quotes: Ceph RGW.
    BareEtags,
    /// A range comes with status 200: `rclone serve s3`.
    RangesAs200,
    /// The whole object comes in the place of a range.
    IgnoresRanges,
    /// A lifecycle rule expires all objects.
    Lifecycle,
    /// All objects have this Content-Disposition.
    Disposition(&'static str),
}

type Gate = Box<dyn Fn(&Request, bool) -> Option<(u16, &'static str)> + Send>;

#[derive(Default)]
struct State {
    gate: Mutex<Option<Gate>>,
    habits: Mutex<Vec<Habit>>,
    /// By bucket and key.
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    /// The parts of unfinished uploads, by the object's name and their number.
    parts: Mutex<BTreeMap<String, BTreeMap<u32, Vec<u8>>>>,
    /// The heads of all requests.
    heads: Mutex<Vec<String>>,
    stop: AtomicBool,
}

/// The server, until dropped.
pub struct OddS3 {
    port: u16,
    state: Arc<State>,
}

impl OddS3 {
    pub fn start(habits: &[Habit]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let state = Arc::new(State::default());
        let accepting = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                if accepting.stop.load(Ordering::Relaxed) {
                    return;
                }
                let (Ok(client), state) = (stream, Arc::clone(&accepting)) else {
                    return;
                };
                // Clients close connections at any time.
                std::thread::spawn(move || state.serve(client).ok());
            }
        });
        let server = Self { port, state };
        server.set(habits);
        server
    }

    pub fn url(&self, bucket: &str) -> String {
        format!("http://127.0.0.1:{}/{bucket}", self.port)
    }

    /// From now on.
    pub fn set(&self, habits: &[Habit]) {
        *self.state.habits.lock().unwrap() = habits.to_vec();
    }

    /// `gate` sees each request and whether its object exists, and may reject it with a status and
    /// an error code.
    pub fn gate(
        &self,
        gate: impl Fn(&Request, bool) -> Option<(u16, &'static str)> + Send + 'static,
    ) {
        *self.state.gate.lock().unwrap() = Some(Box::new(gate));
    }

    pub fn put(&self, key: &str, bytes: &[u8]) {
        let mut objects = self.state.objects.lock().unwrap();
        objects.insert(key.to_owned(), bytes.to_vec());
    }

    pub fn get(&self, key: &str) -> Option<Vec<u8>> {
        self.state.objects.lock().unwrap().get(key).cloned()
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// The heads of the requests since the last call.
    pub fn take_heads(&self) -> Vec<String> {
        std::mem::take(&mut self.state.heads.lock().unwrap())
    }

    /// All keys that begin so.
    pub fn keys(&self, prefix: &str) -> Vec<String> {
        let objects = self.state.objects.lock().unwrap();
        let keys = objects.keys().filter(|key| key.starts_with(prefix));
        keys.cloned().collect()
    }
}

impl Drop for OddS3 {
    fn drop(&mut self) {
        self.state.stop.store(true, Ordering::Relaxed);
        // Wakes the accepting thread, which sees that it is over.
        TcpStream::connect(("127.0.0.1", self.port)).ok();
    }
}

struct Answer {
    status: u16,
    head: String,
    body: Vec<u8>,
}

impl Answer {
    fn new(status: u16, body: impl Into<Vec<u8>>) -> Self {
        Self {
            status,
            head: String::new(),
            body: body.into(),
        }
    }

    fn refusal(status: u16, code: &str) -> Self {
        let error = format!("<Error><Code>{code}</Code><Message>{code}</Message></Error>");
        Self::new(status, error)
    }

    fn header(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.head.push_str(&format!("{name}: {value}\r\n"));
        self
    }
}

/// `%41` to `A`.
fn plain(text: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let [first, more @ ..] = rest {
        let (byte, next) = match (first, more) {
            (b'%', [high, low, next @ ..]) => {
                let digits = [*high, *low];
                let digits = str::from_utf8(&digits).unwrap();
                (u8::from_str_radix(digits, 16).unwrap(), next)
            }
            (first, next) => (*first, next),
        };
        bytes.push(byte);
        rest = next;
    }
    String::from_utf8(bytes).unwrap()
}

impl State {
    fn serve(&self, mut client: TcpStream) -> io::Result<()> {
        while let Some(request) = read_request(&mut client)? {
            let Answer { status, head, body } = self.answer(&request);
            let length = body.len();
            let head =
                format!("HTTP/1.1 {status} Status\r\nContent-Length: {length}\r\n{head}\r\n");
            client.write_all(head.as_bytes())?;
            if request.method != "HEAD" {
                client.write_all(&body)?;
            }
        }
        Ok(())
    }

    fn intercept(&self, request: &Request) -> Option<Answer> {
        let page = |status| {
            Answer::new(status, "<p>Back soon</p>")
                .header("Content-Type", "text/html")
                .header("ETag", "\"page\"")
                .header("Location", "/notice.html")
        };
        let mut habits = self.habits.lock().unwrap();
        let is_due = |it: &mut Habit| matches!(it, Habit::Intercepts(start, _) if request.head.starts_with(*start));
        match habits.extract_if(.., is_due).next() {
            Some(Habit::Intercepts(_, status)) => Some(page(status)),
            _ => (request.target == "/notice.html").then(|| page(200)),
        }
    }

    fn answer(&self, request: &Request) -> Answer {
        let habits = self.habits.lock().unwrap().clone();
        let has = |habit: Habit| habits.contains(&habit);
        let (path, query) = request
            .target
            .split_once('?')
            .unwrap_or((&request.target, ""));
        let path = plain(path.trim_start_matches('/'));
        let asked = |name: &str| {
            let pairs = query
                .split('&')
                .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
            pairs
                .into_iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| plain(value))
        };
        self.heads.lock().unwrap().push(request.head.clone());
        if let Some(page) = self.intercept(request) {
            return page;
        }
        let exists = self.objects.lock().unwrap().contains_key(&path);
        if let Some(gate) = &*self.gate.lock().unwrap()
            && let Some((status, code)) = gate(request, exists)
        {
            return Answer::refusal(status, code);
        }
        for habit in &habits {
            match habit {
                Habit::RejectsHeader(header, code, message)
                    if request.head.contains(&format!("\r\n{header}:")) =>
                {
                    let error =
                        format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
                    return Answer::new(400, error);
                }
                Habit::Forbids(start) if request.head.starts_with(start) => {
                    return Answer::refusal(403, "AccessDenied");
                }
                Habit::Expired(key) if request.head.contains(&format!("Credential={key}/")) => {
                    return Answer::refusal(400, "ExpiredToken");
                }
                _ => {}
            }
        }
        let known = |habit: &Habit| match habit {
            Habit::Keys(key) => request.head.contains(&format!("Credential={key}/")),
            _ => true,
        };
        if !habits.iter().all(known) {
            return Answer::refusal(403, "InvalidAccessKeyId");
        }
        let only_reads = |habit: &Habit| matches!(habit, Habit::ReadOnly(key) if request.head.contains(&format!("Credential={key}/")));
        if request.method != "GET" && request.method != "HEAD" && habits.iter().any(only_reads) {
            return Answer::refusal(403, "AccessDenied");
        }
        if has(Habit::HostStyle) {
            return Answer::refusal(403, "PathStyleDomainForbidden");
        }
        if asked("uploads").is_some() && request.method == "POST" {
            let begun = "<InitiateMultipartUploadResult><UploadId>1</UploadId>\
                         </InitiateMultipartUploadResult>";
            return Answer::new(200, begun);
        }
        if asked("uploadId").is_some() {
            return self.continue_upload(request, path, asked("partNumber"));
        }
        if request.method == "POST" {
            // Nobody here asks for anything else.
            return Answer::refusal(
                if has(Habit::NoBulkDelete) { 400 } else { 501 },
                "NotImplemented",
            );
        }
        let mut objects = self.objects.lock().unwrap();
        let versioned = |answer: Answer| {
            if has(Habit::Versions) {
                answer.header("x-amz-version-id", "v1")
            } else {
                answer
            }
        };
        match path.trim_end_matches('/').split_once('/') {
            None => self.bucket(&request.method, &path, &habits, &objects, &asked),
            Some(_) => match request.method.as_str() {
                "GET" | "HEAD" => match objects.get(&path) {
                    None if has(Habit::NoListing) => Answer::refusal(403, "AccessDenied"),
                    None => Answer::refusal(404, "NoSuchKey"),
                    Some(bytes) if has(Habit::Lifecycle) => read(request, bytes, &habits).header(
                        "x-amz-expiration",
                        "expiry-date=\"Fri, 01 Jan 2100 00:00:00 GMT\", rule-id=\"old-data\"",
                    ),
                    Some(bytes) => versioned(read(request, bytes, &habits)),
                },
                "PUT" if has(Habit::Lock) && !has_checksum(request) => {
                    let wants = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock \
                                 parameters";
                    let error = format!(
                        "<Error><Code>InvalidRequest</Code><Message>{wants}</Message></Error>"
                    );
                    Answer::new(400, error)
                }
                "PUT" => {
                    let only_new = request.head.to_lowercase().contains("\r\nif-none-match:");
                    if only_new && !has(Habit::NoConditions) && objects.contains_key(&path) {
                        return Answer::refusal(412, "PreconditionFailed");
                    }
                    let over = request
                        .head
                        .lines()
                        .find_map(|it| it.strip_prefix("if-match: "));
                    let mut current = objects.get(&path).map(|it| etag(it)).unwrap_or_default();
                    current.retain(|it| it != '"' || !has(Habit::BareEtags));
                    if over.is_some_and(|it| it != current) && !has(Habit::NoConditions) {
                        return Answer::refusal(412, "PreconditionFailed");
                    }
                    objects.insert(path, request.body.clone());
                    let stored =
                        versioned(Answer::new(200, "").header("ETag", etag(&request.body)));
                    let mut headers = request.head.lines().filter_map(|it| it.split_once(": "));
                    match headers.find(|(name, _)| *name == CRC && has(Habit::ReturnsCrc)) {
                        Some((name, crc)) => stored.header(name, crc),
                        None => stored,
                    }
                }
                _ => {
                    objects.remove(&path);
                    Answer::new(204, "")
                }
            },
        }
    }

    fn continue_upload(&self, request: &Request, path: String, part: Option<String>) -> Answer {
        let mut uploads = self.parts.lock().unwrap();
        if let Some(number) = part {
            let parts = uploads.entry(path).or_default();
            parts.insert(number.parse().unwrap(), request.body.clone());
            return Answer::new(200, "").header("ETag", "\"x\"");
        }
        match uploads.remove(&path) {
            _ if request.method == "DELETE" => Answer::new(204, ""),
            None => Answer::refusal(404, "NoSuchUpload"),
            Some(parts) => {
                let content = parts.into_values().collect::<Vec<_>>().concat();
                self.objects.lock().unwrap().insert(path, content);
                let done = "<CompleteMultipartUploadResult><ETag>x</ETag>\
                            </CompleteMultipartUploadResult>";
                Answer::new(200, done)
            }
        }
    }

    fn bucket(
        &self,
        method: &str,
        path: &str,
        habits: &[Habit],
        objects: &BTreeMap<String, Vec<u8>>,
        asked: &dyn Fn(&str) -> Option<String>,
    ) -> Answer {
        let head = habits.iter().find_map(|habit| match habit {
            Habit::Head(status) => Some(*status),
            _ => None,
        });
        if method == "HEAD" {
            let region = "eu-central-1";
            return Answer::new(head.unwrap_or(200), "").header("x-amz-bucket-region", region);
        }
        if method == "PUT" {
            return Answer::new(200, "");
        }
        if asked("versioning").is_some() {
            let status = match habits.contains(&Habit::Versions) {
                true => "<Status>Enabled</Status>",
                false => "",
            };
            let body = format!("<VersioningConfiguration>{status}</VersioningConfiguration>");
            return Answer::new(200, body);
        }
        if asked("list-type").is_none() {
            return Answer::refusal(404, "ObjectLockConfigurationNotFoundError");
        }
        let (prefix, after) = (asked("prefix").unwrap_or_default(), asked("start-after"));
        let bucket = format!("{}/", path.trim_end_matches('/'));
        let mut found: Vec<(String, usize)> = objects
            .iter()
            .filter_map(|(key, bytes)| Some((key.strip_prefix(&bucket)?.to_owned(), bytes.len())))
            .collect();
        if habits.contains(&Habit::OddKey) {
            found.push(("a//b".to_owned(), 1));
        }
        found.sort();
        if habits.contains(&Habit::Unordered) {
            found.reverse();
        }
        found.retain(|(key, _)| {
            key.starts_with(&prefix) && after.as_ref().is_none_or(|after| key > after)
        });
        let rows = found.iter().map(|(key, bytes)| {
            format!(
                "<Contents><Key>{key}</Key><Size>{bytes}</Size><LastModified>2026-01-01T00:00:00.000Z</LastModified><ETag>x</ETag></Contents>"
            )
        });
        let rows: String = rows.collect();
        let listing = Answer::new(
            200,
            format!("<ListBucketResult><IsTruncated>false</IsTruncated>{rows}</ListBucketResult>"),
        );
        if habits.contains(&Habit::EarlierGateway) {
            return listing.header("x-trans-id", "0123456789ABCDEF");
        }
        listing
    }
}

/// One of SHA-256, which servers that are not Amazon's know.
fn has_checksum(request: &Request) -> bool {
    let mut headers = request.head.lines().filter_map(|line| line.split_once(':'));
    let found = headers.find(|(name, _)| name.eq_ignore_ascii_case("x-amz-checksum-sha256"));
    found.is_some_and(|(_, digest)| digest.trim().len() == 44)
}

fn etag(bytes: &[u8]) -> String {
    format!("\"{:x}\"", xxhash_rust::xxh3::xxh3_64(bytes))
}

fn read(request: &Request, bytes: &[u8], habits: &[Habit]) -> Answer {
    let lines = request.head.lines();
    let range = lines.filter_map(|line| line.split_once(": bytes=")).next();
    let range = range.filter(|_| !habits.contains(&Habit::IgnoresRanges));
    let (status, from, to) = match range.and_then(|(_, range)| range.trim().split_once('-')) {
        None => (200, 0, bytes.len()),
        // The end alone.
        Some(("", last)) => {
            let last: usize = last.parse().unwrap();
            (206, bytes.len().saturating_sub(last), bytes.len())
        }
        Some((from, to)) => {
            let to = to.parse::<usize>().map_or(bytes.len(), |to| to + 1);
            (206, from.parse().unwrap(), to.min(bytes.len()))
        }
    };
    if from >= to && status == 206 {
        return Answer::refusal(416, "InvalidRange");
    }
    let sent = if habits.contains(&Habit::RangesAs200) {
        200
    } else {
        status
    };
    let mut answer = Answer::new(sent, &bytes[from..to])
        .header("ETag", etag(bytes))
        .header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT");
    for habit in habits {
        if let Habit::Disposition(value) = habit {
            answer = answer.header("Content-Disposition", value);
        }
    }
    match status {
        206 => answer.header(
            "Content-Range",
            format!("bytes {from}-{}/{}", to - 1, bytes.len()),
        ),
        _ => answer,
    }
}

/// `heliofs` with this access key and the secret key `secret`.
pub fn with_key(access_key: &str, arguments: &[&str]) -> super::Ran {
    let mut command = std::process::Command::new(super::cluster::HELIOFS);
    command
        .args(arguments)
        .env("HELIOFS_ACCESS_KEY", access_key)
        .env("HELIOFS_SECRET_KEY", "secret");
    run(&mut command)
}

/// Serves requests on loopback with `respond`, which returns the status and the body, and returns
/// the port. The server runs until the test process ends.
pub fn serve(respond: impl Fn(&Request) -> (u16, String) + Send + Sync + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let respond = Arc::new(respond);
    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let respond = Arc::clone(&respond);
            // Clients close connections at any time.
            std::thread::spawn(move || -> io::Result<()> {
                while let Some(request) = read_request(&mut client)? {
                    let (status, body) = respond(&request);
                    let length = body.len();
                    let response = format!(
                        "HTTP/1.1 {status} Status\r\nContent-Length: {length}\r\nETag: \"any\"\r\n\
                         x-aws-ec2-metadata-token-ttl-seconds: 21600\r\n\r\n{body}"
                    );
                    client.write_all(response.as_bytes())?;
                }
                Ok(())
            });
        }
    });
    port
}
