//! Enforces the manual's IAM policies in a mock of S3, which also requires SSE-KMS.

use std::fs;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

use crate::support::faults::Request;
use crate::support::mirror::{catch_up, mirror_of, wait_complete};
use crate::support::odd_s3::{Habit, OddS3};
use crate::support::token::{keep, token};
use crate::support::{Cluster, Mount, Ran, scratch};

const MANUAL: &str = include_str!("../../../docs/guide/buckets.md");
const KMS_KEY: &str = "arn:aws:kms:REGION:ACCOUNT:key/KEY";

/// The statements of the first policy after the heading that begins with `name`.
fn statements(name: &str) -> Vec<Value> {
    let mut sections = MANUAL.split("\n### ");
    let section = sections.find(|it| it.to_lowercase().starts_with(name));
    let block = section.expect(name).split("```").nth(1).unwrap();
    let policy: Value = block.strip_prefix("json").unwrap().parse().unwrap();
    policy["Statement"].as_array().unwrap().clone()
}

fn grants(statement: &Value, action: &str, resource: &str) -> bool {
    let pattern = statement["Resource"].as_str().unwrap();
    let start = pattern.strip_suffix('*');
    statement["Effect"] == "Allow"
        && statement["Action"]
            .as_array()
            .unwrap()
            .contains(&action.into())
        && start.map_or(resource == pattern, |it| resource.starts_with(it))
}

/// The actions and resources that S3 checks, in the manual's placeholders.
fn needs(request: &Request, exists: bool) -> Vec<(&'static str, String)> {
    let (path, query) = request
        .target
        .split_once('?')
        .unwrap_or((&request.target, ""));
    let key = path.splitn(3, '/').nth(2).unwrap_or_default();
    let bucket = "arn:aws:s3:::BUCKET".to_owned();
    let object = format!(
        "{bucket}/{}",
        key.replacen("team/vol/", "PREFIX/VOLUME/", 1)
    );
    let kms = KMS_KEY.to_owned();
    match (request.method.as_str(), key) {
        ("HEAD", "") => vec![("s3:ListBucket", bucket)],
        ("GET", "") if query.contains("list-type") => vec![("s3:ListBucket", bucket)],
        (_, "") => vec![("another action on the bucket", bucket)],
        ("GET" | "HEAD", _) if exists => vec![("s3:GetObject", object), ("kms:Decrypt", kms)],
        ("GET" | "HEAD", _) => vec![("s3:GetObject", object), ("s3:ListBucket", bucket)],
        ("DELETE", _) if query.contains("uploadId") => vec![("s3:AbortMultipartUpload", object)],
        _ if query.contains("uploadId") => vec![
            ("s3:PutObject", object),
            ("kms:GenerateDataKey", kms.clone()),
            ("kms:Decrypt", kms),
        ],
        ("DELETE", _) => vec![("s3:DeleteObject", object)],
        _ => vec![("s3:PutObject", object), ("kms:GenerateDataKey", kms)],
    }
}

/// A cluster, and a store in which each access key has the policy of that name.
struct Account {
    cluster: Cluster,
    s3: OddS3,
    /// An action that is taken out of the fence store's policies.
    withheld: Arc<Mutex<&'static str>>,
}

impl Account {
    fn with_volume() -> Self {
        crate::support::always_upload();
        let account = Self {
            cluster: Cluster::with_dirs(1, |_, _| None, &[]),
            s3: OddS3::start(&[]),
            withheld: Arc::default(),
        };
        let withheld = Arc::clone(&account.withheld);
        account.s3.gate(move |request, exists| {
            let head = &request.head;
            let signer = head.split_once("Credential=").unwrap().1;
            let id = signer.split('/').next().unwrap();
            let policy = [statements(id), statements("kms")].concat();
            let is_allowed = needs(request, exists).iter().all(|(action, resource)| {
                (id, *action) != ("fence", *withheld.lock())
                    && (id, *action) != ("read-only", "kms:GenerateDataKey")
                    && policy.iter().any(|it| grants(it, action, resource))
            });
            let is_plain = !head.contains("x-amz-server-side-encryption: aws:kms");
            // The parts of an upload get the encryption that it began with.
            let creates = matches!(request.method.as_str(), "PUT" | "POST")
                && !request.target.contains("uploadId");
            // The bucket `west` is in another region, where only the key of that name works.
            let has_wrong_key =
                request.target.starts_with("/west/") && !head.contains("kms-key-id: west");
            // The mock lists no directories. When this is denied, a recovery uses the volume's name.
            let mut parameters = request.target.split(['?', '&']);
            let lists_volumes = request.target.contains("delimiter=")
                && parameters.any(|it| it.replace("%2F", "/") == "prefix=team/");
            if !is_allowed || lists_volumes || creates && (is_plain || has_wrong_key) {
                return Some((403, "AccessDenied"));
            }
            None
        });
        account
            .run(
                "read-write",
                "format META --bucket STORE/data/team --sse kms",
            )
            .success();
        account
    }

    /// Stores a file that is large enough to get an object.
    fn store(&self, name: &str) {
        let files = scratch();
        fs::write(files.path().join(name), vec![1; 100_000]).unwrap();
        let line = format!("sync {}/ META/", files.path().display());
        self.run("read-write", &line).success();
    }

    /// Backs up and dumps the volume with a file in it, and replaces the cluster by an empty one.
    fn lose_cluster(&mut self) {
        self.store("before");
        for line in ["backup mark META last", "dump META LOCAL/dump"] {
            self.run("read-write", line).success();
        }
        self.cluster.wipe();
    }

    /// The keys and contents in the bucket `data`.
    fn objects(&self) -> impl Iterator<Item = (String, Vec<u8>)> {
        let keys = self.s3.keys("data/").into_iter();
        keys.filter_map(|key| Some((key.replacen("data/", "", 1), self.s3.get(&key)?)))
    }

    fn run(&self, policy: &str, line: &str) -> Ran {
        self.run_at(&self.cluster, policy, line)
    }

    fn run_at(&self, cluster: &Cluster, policy: &str, line: &str) -> Ran {
        let line = line.replace("META", &cluster.volume_url("vol"));
        let line = line.replace("STORE/", &self.s3.url(""));
        let line = line.replace("LOCAL/", &format!("{}/", cluster.directory.display()));
        let words: Vec<_> = line.split(' ').collect();
        cluster.run_with(&words, |command| {
            command.env("HELIOFS_ACCESS_KEY", policy);
            command.env("HELIOFS_SECRET_KEY", "secret");
        })
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_documented_policies_are_enough_for_a_volume_its_backup_and_sync() {
    let (account, copy) = (Account::with_volume(), scratch());
    let mount = account.cluster.mount("vol");
    fs::write(mount.join("file"), vec![1; 100_000]).unwrap();
    mount.unmount();
    fs::write(copy.path().join("file"), "text").unwrap();
    let copy = copy.path().display();
    let download = format!("sync STORE/copy/team/vol/ {copy}/again/");
    let upload = format!("sync {copy}/ STORE/copy/team/vol/ --sse kms --delete-dst");
    let separate = "backup create META --bucket STORE/backup/team";
    account
        .run("read-write", separate)
        .failure(1, "AccessDenied");
    let encrypted = format!("{separate} --sse kms");
    for (policy, line) in [
        ("read-write", "fsck META --level data"),
        ("read-write", "gc META"),
        ("read-write", &encrypted),
        // Naming the bucket again keeps its encryption.
        ("read-write", separate),
        ("read-write", "backup mark META moved"),
        ("read-only", "backup list STORE/backup/team vol"),
        ("read-write", &upload),
        ("read-only", &download),
    ] {
        account.run(policy, line).success();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_documented_policy_is_enough_for_a_mount_with_read_only_credentials() {
    let account = Account::with_volume();
    account.store("file");
    keep(&account.cluster.directory.join("secret"), "reader-secret");
    let line =
        "config META --read-only-access-key read-only --read-only-secret-key-file LOCAL/secret";
    account.run("read-write", line).success();
    let reader = token(&account.cluster, "reader", &["vol", "--read-only"]);
    account.s3.take_heads();
    let mount = Mount::with_token(&account.cluster, "vol", &reader, &[]);
    assert!(fs::read(mount.join("file")).unwrap() == vec![1; 100_000]);
    mount.unmount();
    let heads = account.s3.take_heads();
    assert!(heads.iter().any(|it| it.contains("Credential=read-only/")));
}

#[test]
fn the_documented_policies_are_enough_to_recover_and_to_load_a_volume() {
    for line in [
        "backup recover META STORE/data/team",
        "load META LOCAL/dump",
    ] {
        let mut account = Account::with_volume();
        account.lose_cluster();
        account.run("read-write", line).success();
        // The commands only warn if they cannot write this marker.
        assert!(account.s3.get("data/team/vol/.heliofs-epoch").is_some());
        account
            .run("read-write", "fsck META --level data")
            .success();
    }
}

#[test]
fn the_documented_policy_is_enough_to_move_a_volume_and_to_move_objects() {
    let account = Account::with_volume();
    account.store("file");
    let s3 = &account.s3;
    s3.put("from/team/vol/file", b"text");
    for line in [
        "config META --bucket STORE/moved/team",
        "fsck META --level data",
        "sync STORE/from/team/vol/ STORE/into/team/vol/ --sse kms --delete-src",
    ] {
        account.run("read-write", line).success();
    }
    // A move goes on if it may not write this marker.
    let marker = s3.get("data/team/vol/.heliofs-volume").unwrap();
    assert!(String::from_utf8_lossy(&marker).contains("moved_to"));
    assert!(s3.keys("from/").is_empty());
    assert_eq!(s3.keys("into/"), ["into/team/vol/file"]);
}

#[test]
fn the_documented_policy_is_enough_to_abort_and_to_complete_a_multipart_upload() {
    let (account, source) = (Account::with_volume(), scratch());
    let content = vec![1; (8 << 20) + 1];
    fs::write(source.path().join("large"), &content).unwrap();
    let source = source.path().display();
    let upload = format!("sync {source}/ STORE/copy/team/vol/ --sse kms");
    let s3 = &account.s3;
    s3.set(&[Habit::Forbids("POST /copy/team/vol/large?uploadId")]);
    let ran = account.run("read-write", &upload);
    assert!(
        ran.code == 1 && !ran.err.contains("cannot abort"),
        "{ran:?}"
    );
    let abort = "DELETE /copy/team/vol/large?uploadId";
    assert!(s3.take_heads().iter().any(|it| it.starts_with(abort)));
    s3.set(&[]);
    account.run("read-write", &upload).success();
    assert!(s3.get("copy/team/vol/large") == Some(content));
}

#[test]
fn the_documented_policies_are_enough_for_a_mirror_and_for_destroy() {
    let account = Account::with_volume();
    // An upload of the backup could otherwise arrive after `destroy` has listed the bucket.
    account.run("read-write", "backup rm META --yes").success();
    account.store("file");
    let source = &account.cluster;
    let mirror = mirror_of(source, &source.url(), 1, &[]);
    catch_up(source, &mirror, "vol");
    for line in [
        "mirror bucket META --bucket STORE/replica/team --sse kms",
        "mirror worker META --once --access-key2 read-only --secret-key2 secret",
    ] {
        account.run_at(&mirror, "read-write", line).success();
    }
    wait_complete(source, &mirror, "vol");
    for (cluster, bucket) in [(&mirror, "replica/"), (source, "data/")] {
        let has_data = || account.s3.keys(bucket).iter().any(|it| !it.contains("/."));
        assert!(has_data(), "{bucket}");
        let destroy = "destroy META --yes --force";
        account.run_at(cluster, "read-write", destroy).success();
        assert!(!has_data(), "{bucket}");
    }
}

#[test]
fn a_fence_store_needs_its_documented_policy_and_keeps_its_encryption() {
    let account = Account::with_volume();
    let plain = "config META --fence-store STORE/fence/team";
    let encrypted = format!("{plain} --fence-sse kms");
    account.run("fence", plain).failure(1, "AccessDenied");
    for action in ["s3:ListBucket", "s3:GetObject", "s3:PutObject"] {
        *account.withheld.lock() = action;
        account.run("fence", &encrypted).failure(1, &action[3..]);
    }
    *account.withheld.lock() = "";
    let shown = account.run("fence", &encrypted).success().out;
    let row = shown.lines().find(|it| it.contains("fence encryption"));
    assert!(row.is_some_and(|it| it.contains("aws:kms")), "{shown}");
    let wrong = format!("{plain} --fence-sse aes256");
    account.run("fence", &wrong).failure(1, "AccessDenied");
    for line in [plain, "config META --fence-store none"] {
        account.run("fence", line).success();
    }
}

#[test]
fn a_copy_in_another_region_is_recovered_or_loaded_with_a_kms_key_of_that_region() {
    for line in [
        "backup recover META STORE/west/team",
        "load META LOCAL/dump --bucket STORE/west/team",
    ] {
        let mut account = Account::with_volume();
        account
            .run("read-write", "config META --sse-kms-key east")
            .success();
        account.lose_cluster();
        for (key, content) in account.objects() {
            account.s3.put(&format!("west/{key}"), &content);
        }
        let rejected = account.run("read-write", line).failure(1, "test object");
        assert!(rejected.err.contains("KMS key east"), "{rejected:?}");
        let line = format!("{line} --sse-kms-key west");
        account.run("read-write", &line).success();
        account.store("after");
        account
            .run("read-write", "fsck META --level data")
            .success();
    }
}

#[test]
fn a_recovery_on_another_kind_of_store_warns_that_it_drops_the_encryption() {
    let mut account = Account::with_volume();
    account.lose_cluster();
    for (key, content) in account.objects() {
        let path = account.cluster.directory.join(key);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    let ran = account
        .run("read-write", "backup recover META LOCAL/team")
        .success();
    assert!(ran.err.contains("aws:kms does not carry over"), "{ran:?}");
}

#[test]
fn without_a_token_a_separate_backup_bucket_gets_the_given_encryption_or_a_warning() {
    for sse in ["", " --sse kms"] {
        let mut account = Account::with_volume();
        let separate = "backup create META --bucket STORE/backup/team --sse kms";
        account.run("read-write", separate).success();
        account.lose_cluster();
        keep(
            &account.cluster.directory.join("other"),
            &"fedcba9876543210".repeat(2),
        );
        let line = format!(
            "backup recover META STORE/backup/team --source-token-file LOCAL/other \
             --without-tokens --force{sse}"
        );
        let ran = account.run("read-write", &line).success();
        let warns = ran.err.contains("encryption is not known");
        assert_eq!(warns, sse.is_empty(), "{ran:?}");
        if !warns {
            account
                .run("read-write", "backup mark META resumed")
                .success();
        }
    }
}
