//! Backups in a store that remembers deleted objects, and in one that rejects overwrites.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::ops::Bound;

use heliofs_proto::ids::Epoch;
use heliofs_proto::v1::BackupManifest;
use parking_lot::Mutex;

use super::*;
use crate::index::Version;
use crate::index::tests::{at, checkpoint, index, log};

/// The keys that a store walks over for one page, whether they are deleted or not.
const PAGE: usize = 1000;

#[derive(Default)]
struct Store {
    /// `None` is a delete marker.
    objects: BTreeMap<String, Option<Vec<u8>>>,
    rejects_overwrites: bool,
    /// A set, so that a retry on a busy machine does not count.
    requests: std::collections::BTreeSet<String>,
}

impl Store {
    fn set(&mut self, name: Name, content: Option<Vec<u8>>) {
        self.objects
            .insert(format!("vol/{DIRECTORY}/.{name}"), content);
    }

    fn page(&self, query: &str) -> String {
        let asked = |name| query.split('&').find_map(|it| it.strip_prefix(name));
        let prefix = asked("prefix=").unwrap_or_default();
        let after = asked("continuation-token=").or(asked("start-after="));
        let rest = (Bound::Excluded(after.unwrap_or(prefix)), Bound::Unbounded);
        let rest = self.objects.range::<str, _>(rest);
        let walked: Vec<_> = rest
            .take_while(|it| it.0.starts_with(prefix))
            .take(PAGE)
            .collect();
        let mut xml = format!("<IsTruncated>{}</IsTruncated>", walked.len() == PAGE);
        for (key, content) in &walked {
            if let Some(size) = content.as_ref().map(Vec::len) {
                xml += &format!(
                    "<Contents><Key>{key}</Key><Size>{size}</Size>\
                     <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
                );
            }
        }
        if let Some((last, _)) = walked.get(PAGE - 1) {
            xml += &format!("<NextContinuationToken>{last}</NextContinuationToken>");
        }
        format!("<ListBucketResult>{xml}</ListBucketResult>")
    }

    fn respond(&mut self, method: &str, target: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        self.requests.insert(format!("{method} {target}"));
        if let Some((_, query)) = target.split_once('?') {
            return (200, self.page(&query.replace("%2F", "/")).into());
        }
        let error = |code| format!("<Error><Code>{code}</Code></Error>").into_bytes();
        let key = target.strip_prefix("/bucket/").unwrap();
        match (method, self.objects.get(key).cloned().flatten()) {
            ("PUT", Some(_)) if self.rejects_overwrites => (403, error("AccessDenied")),
            ("PUT", _) => {
                self.objects.insert(key.to_owned(), Some(body));
                (200, Vec::new())
            }
            ("DELETE", _) => {
                self.objects.insert(key.to_owned(), None);
                (204, Vec::new())
            }
            (_, Some(content)) => (200, content),
            (_, None) => (404, error("NoSuchKey")),
        }
    }
}

fn serve(store: &Mutex<Store>, mut stream: &TcpStream) -> io::Result<()> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let length = head
        .lines()
        .find_map(|it| it.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let [method, target, ..] = head.split(' ').collect::<Vec<_>>()[..] else {
        return Ok(());
    };
    let (status, body) = store.lock().respond(method, target, body);
    let head = format!(
        "HTTP/1.1 {status} Status\r\nContent-Length: {}\r\nETag: \"x\"\r\nConnection: close\r\n\
         Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nx-amz-request-id: 1\r\n\r\n",
        body.len()
    );
    stream.write_all(&[head.into_bytes(), body].concat())
}

fn archive_with(files: &[Name]) -> (Archive, Arc<Mutex<Store>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let storage = StorageConfig {
        storage: "s3".to_owned(),
        bucket: format!("http://{}/bucket", listener.local_addr().unwrap()),
        access_key: "key".to_owned(),
        secret_key: "secret".to_owned(),
        ..StorageConfig::default()
    };
    let store = Arc::new(Mutex::new(Store::default()));
    for name in files {
        store.lock().set(*name, Some(vec![0; 10]));
    }
    let served = Arc::clone(&store);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let store = Arc::clone(&served);
            std::thread::spawn(move || serve(&store, &stream?));
        }
    });
    (Archive::open(&storage, "vol").unwrap(), store)
}

/// A backup whose first log file begins at `seq`, before its checkpoint.
fn files_from(epoch: u32, seq: u64) -> [Name; 5] {
    let version = Version {
        epoch: Epoch(epoch),
        ..Version::default()
    };
    [
        Name::Catalog(version, 0),
        log(epoch, seq, seq + 5),
        checkpoint(epoch, seq + 2),
        Name::Part(at(epoch, seq + 2).position, 0),
        log(epoch, seq + 5, seq + 9),
    ]
}

async fn record_floor(archive: &Archive, files: &[Name]) {
    let oldest = index(files).oldest().unwrap();
    floor::record(archive.bucket(), oldest).await.unwrap();
}

#[tokio::test]
async fn a_listing_takes_four_requests_however_many_logs_were_deleted() {
    for deleted in [5_000, 40_000] {
        let files = files_from(0, deleted);
        let (archive, store) = archive_with(&files);
        for seq in 0..deleted {
            store.lock().set(log(0, seq, seq + 1), None);
        }
        let requests = || std::mem::take(&mut store.lock().requests).len();
        assert_eq!(archive.list().await.unwrap(), index(&files));
        assert!(requests() > deleted as usize / PAGE);

        record_floor(&archive, &files).await;
        requests();
        assert_eq!(archive.list().await.unwrap(), index(&files));
        assert_eq!(requests(), 4);
        let lineage = crate::lineage::evidence::backup(archive.bucket(), "").await;
        assert_eq!(lineage.unwrap().newest(), Some(at(0, deleted + 9)));
        assert_eq!(requests(), 4);
    }
}

#[tokio::test]
async fn the_floor_hides_no_later_file_whose_name_sorts_before_it() {
    let files = [files_from(9, 999_999_999_997), files_from(12, 7)].concat();
    let (archive, _) = archive_with(&files);
    record_floor(&archive, &files).await;
    assert_eq!(archive.list().await.unwrap(), index(&files));
}

#[tokio::test]
async fn the_floor_hides_no_catalog_of_a_later_term_whose_name_sorts_first() {
    let [older, newer] = ["catalog-0-9-1-0", "catalog-0-10-2-0"].map(|it| Name::parse(it).unwrap());
    let mut files = files_from(0, 2000);
    files[0] = older;
    let (archive, store) = archive_with(&files);
    record_floor(&archive, &files).await;
    store.lock().set(newer, Some(vec![0; 10]));
    assert!(archive.list().await.unwrap().0.contains_key(&newer));
}

#[tokio::test]
async fn a_floor_that_is_damaged_or_too_high_is_ignored() {
    let files = files_from(0, 2000);
    let (archive, _) = archive_with(&files);
    record_floor(&archive, &files_from(0, 9000)).await;
    assert_eq!(archive.list().await.unwrap(), index(&files));
    // The first log file was absent for a while.
    record_floor(&archive, &files[2..]).await;
    assert_eq!(archive.list().await.unwrap(), index(&files));
    archive.bucket().put(floor::NAME, "{".into()).await.unwrap();
    assert_eq!(archive.list().await.unwrap(), index(&files));
    archive.clear(&index(&files)).await.unwrap();
    assert_eq!(archive.bucket().list("").await.unwrap(), []);
}

#[tokio::test]
async fn a_rejected_overwrite_succeeds_only_if_the_stored_file_is_the_same() {
    let (archive, store) = archive_with(&[]);
    store.lock().rejects_overwrites = true;
    let (name, body) = (
        checkpoint(0, 5),
        BackupManifest {
            parts: 3,
            end: None,
        },
    );
    let bytes = archive.write(name, &body).await.unwrap();
    assert_eq!(archive.write(name, &body).await.unwrap(), bytes);
    let other = BackupManifest {
        parts: 4,
        end: None,
    };
    assert_eq!(encode_file(name, &other).len() as u64, bytes);
    let error = archive.write(name, &other).await.unwrap_err();
    assert!(matches!(error, Error::Occupied(_)));
    store.lock().set(name, Some(vec![0; bytes as usize]));
    let error = archive.write(name, &body).await.unwrap_err();
    assert!(matches!(error, Error::Occupied(_)));

    record_floor(&archive, &files_from(0, 2000)).await;
    record_floor(&archive, &files_from(0, 4000)).await;
}
