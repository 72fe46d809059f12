//! Bucket credentials from profiles and roles. One mock on loopback plays every AWS service.

use std::fs;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use serde_json::json;

use crate::support::cluster::{HELIOFS, run};
use crate::support::faults::Request;
use crate::support::odd_s3::{Habit, OddS3, serve};
use crate::support::{Cluster, Mount, Ran, scratch, wait_for};

/// The name under which the AWS CLI caches the token of the SSO session `dev`: its SHA-1.
const SSO_CACHE: &str = ".aws/sso/cache/34c6fceca75e456f25e7e99531e2425c6c1de443.json";

const PROFILES: &str = "\
[default]
aws_access_key_id = of-default
aws_secret_access_key = s
[profile static]
aws_access_key_id = of-static
aws_secret_access_key = s
[profile assumed]
role_arn = arn:aws:iam::111111111111:role/r
source_profile = static
[profile on-instance]
role_arn = arn:aws:iam::111111111111:role/r
credential_source = Ec2InstanceMetadata
[profile process]
credential_process = /bin/cat \"$HOME/process.json\"
[profile sso]
sso_session = dev
sso_account_id = 111111111111
sso_role_name = r
[sso-session dev]
sso_region = us-east-1
sso_start_url = https://start.invalid
";

#[derive(Default)]
struct Services {
    requests: Vec<String>,
    /// The number of requests that the agent or the instance's role still rejects as busy.
    busy: u32,
    has_no_role: bool,
    has_only_v1: bool,
    /// The agent provides this key for two seconds, instead of `of-container` for an hour.
    short_lived: Option<&'static str>,
}

impl Services {
    fn respond(&mut self, request: &Request) -> (u16, String) {
        self.requests.push(request.target.clone());
        let until = |seconds| {
            let expiry = SystemTime::now() + Duration::from_secs(seconds);
            humantime::format_rfc3339_millis(expiry).to_string()
        };
        let role = |key: &str, seconds| {
            let role = json!({"Code": "Success", "AccessKeyId": key, "SecretAccessKey": "s",
                "Token": "session", "Expiration": until(seconds)});
            (200, role.to_string())
        };
        let sts = |action: &str, key: &str| {
            let expiry = until(3600);
            let body = format!(
                "<{action}Response><{action}Result><Credentials><AccessKeyId>{key}</AccessKeyId>\
                 <SecretAccessKey>s</SecretAccessKey><SessionToken>session</SessionToken>\
                 <Expiration>{expiry}</Expiration></Credentials></{action}Result></{action}Response>"
            );
            (200, body)
        };
        let sent = format!("{}{}", request.head, String::from_utf8_lossy(&request.body));
        match request.target.split('?').next().unwrap() {
            "/agent" | "/latest/meta-data/iam/security-credentials/r" if self.busy > 0 => {
                self.busy -= 1;
                (503, String::new())
            }
            "/agent" if sent.contains("authorization: word") => match self.short_lived {
                Some(key) => role(key, 2),
                None => role("of-container", 3600),
            },
            "/latest/api/token" if !self.has_only_v1 => (200, "token".to_owned()),
            "/latest/meta-data/iam/security-credentials/" => match self.has_no_role {
                true => (404, String::new()),
                false => (200, "r".to_owned()),
            },
            "/latest/meta-data/iam/security-credentials/r" => role("of-instance", 3600),
            "/federation/credentials" if sent.contains("bearer_token: signed-in") => {
                let role = json!({"roleCredentials": {"accessKeyId": "of-sso",
                    "secretAccessKey": "s", "sessionToken": "session",
                    "expiration": 4_000_000_000_000_u64}});
                (200, role.to_string())
            }
            "/" if sent.contains("WebIdentityToken=word") => {
                sts("AssumeRoleWithWebIdentity", "of-web")
            }
            "/" if sent.contains("Credential=of-static/") => sts("AssumeRole", "of-assumed"),
            "/" if sent.contains("Credential=of-instance/") => sts("AssumeRole", "of-chain"),
            _ => {
                let error = "<ErrorResponse><Error><Code>AccessDenied</Code>\
                     <Message>Not authorized</Message></Error></ErrorResponse>";
                (403, error.to_owned())
            }
        }
    }
}

/// A home directory with profiles, a bucket and the services.
struct Machine {
    home: tempfile::TempDir,
    s3: OddS3,
    services: Arc<Mutex<Services>>,
    url: String,
}

impl Machine {
    fn new() -> Self {
        let home = scratch();
        fs::create_dir_all(home.path().join(".aws/sso/cache")).unwrap();
        let process = r#"{"Version":1,"AccessKeyId":"of-process","SecretAccessKey":"s"}"#;
        let sso = r#"{"accessToken":"signed-in","expiresAt":"2099-01-01T00:00:00Z"}"#;
        for (name, text) in [
            (".aws/config", PROFILES),
            (SSO_CACHE, sso),
            ("process.json", process),
            ("word", "word"),
        ] {
            fs::write(home.path().join(name), text).unwrap();
        }
        let services = Arc::<Mutex<Services>>::default();
        let shared = Arc::clone(&services);
        let port = serve(move |request| shared.lock().unwrap().respond(request));
        Self {
            home,
            s3: OddS3::start(&[]),
            services,
            url: format!("http://127.0.0.1:{port}"),
        }
    }

    /// Arguments of `env` for an environment with only these variables, in which every service's
    /// endpoint is the mock. `URL` and `~` in a value stand for the mock and the home directory.
    fn environment(&self, variables: &[&str]) -> Vec<String> {
        let base = [
            "-i",
            "HOME=~",
            "PATH=/usr/bin:/bin",
            "AWS_ENDPOINT_URL=URL",
            "AWS_ENDPOINT_URL_S3=URL",
            "AWS_METADATA_ENDPOINT=URL",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT=URL",
        ];
        let home = self.home.path().to_str().unwrap();
        let all = base.iter().chain(variables);
        all.map(|it| it.replace("=URL", &format!("={}", self.url)))
            .map(|it| it.replace('~', home))
            .collect()
    }

    fn sync(&self, variables: &[&str]) -> Ran {
        self.services.lock().unwrap().requests.clear();
        let mut command = Command::new("env");
        command
            .args(self.environment(variables))
            .args([HELIOFS, "sync", &self.s3.url("b/")])
            .arg(self.home.path().join("copy"));
        run(&mut command)
    }

    /// The access key that signs every request to the bucket.
    fn key(&self, variables: &[&str]) -> String {
        self.s3.take_heads();
        self.sync(variables).success();
        let heads = self.s3.take_heads();
        let keys = heads.iter().map(|head| head.split("Credential=").nth(1));
        let mut keys: Vec<_> = keys.map(|it| it.unwrap().split('/').next()).collect();
        keys.dedup();
        assert_eq!(keys.len(), 1, "{keys:?}");
        keys[0].unwrap().to_owned()
    }

    fn requests(&self) -> Vec<String> {
        self.services.lock().unwrap().requests.clone()
    }
}

const AGENT: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI=URL/agent";
const AGENT_TOKEN: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN=word";
const DISABLED: &str = "AWS_EC2_METADATA_DISABLED=true";
const WEB_ROLE: &str = "AWS_ROLE_ARN=arn:aws:iam::111111111111:role/r";

#[test]
fn the_sources_are_used_in_their_order_and_no_endpoint_variable_moves_the_bucket() {
    let machine = Machine::new();
    let mut variables = Vec::new();
    for (more, key) in [
        (&[][..], "of-instance"),
        (&[AGENT, AGENT_TOKEN], "of-container"),
        (&["AWS_WEB_IDENTITY_TOKEN_FILE=~/word", WEB_ROLE], "of-web"),
        (&["AWS_PROFILE=static"], "of-static"),
        (&["AWS_ACCESS_KEY_ID=a", "AWS_SECRET_ACCESS_KEY=s"], "a"),
        (&["HELIOFS_ACCESS_KEY=h", "HELIOFS_SECRET_KEY=s"], "h"),
    ] {
        variables.extend(more);
        assert_eq!(machine.key(&variables), key);
        let asked_instance = machine.requests().iter().any(|it| it.contains("/latest/"));
        assert_eq!(asked_instance, key == "of-instance");
    }
    machine.services.lock().unwrap().has_no_role = true;
    assert_eq!(machine.key(&[]), "of-default");
}

#[test]
fn a_profile_may_assume_a_role_run_a_process_or_use_sso() {
    let machine = Machine::new();
    for (profile, key) in [
        ("AWS_PROFILE=assumed", "of-assumed"),
        ("AWS_PROFILE=on-instance", "of-chain"),
        ("AWS_PROFILE=process", "of-process"),
        ("AWS_PROFILE=sso", "of-sso"),
    ] {
        assert_eq!(machine.key(&[profile]), key);
    }
}

#[test]
fn a_profile_is_read_again_when_the_store_says_that_its_key_has_expired() {
    let machine = Machine::new();
    let file = machine.home.path().join(".aws/config");
    let rotation = std::sync::Once::new();
    machine.s3.gate(move |request, _| {
        rotation.call_once(|| fs::write(&file, PROFILES.replace("of-static", "next")).unwrap());
        let is_old = request.head.contains("Credential=of-static/");
        is_old.then_some((400, "ExpiredToken"))
    });
    machine.sync(&["AWS_PROFILE=static"]).success();
}

#[test]
fn a_disabled_metadata_service_is_not_asked_even_by_a_profile() {
    let machine = Machine::new();
    assert_eq!(machine.key(&[DISABLED]), "of-default");
    assert_eq!(machine.requests(), [""; 0]);
    let ran = machine.sync(&[DISABLED, "AWS_PROFILE=on-instance"]);
    ran.failure(1, "AWS_EC2_METADATA_DISABLED");
    assert_eq!(machine.requests(), [""; 0]);
}

#[test]
fn the_first_version_of_the_metadata_service_is_used_only_if_it_is_allowed() {
    let machine = Machine::new();
    machine.services.lock().unwrap().has_only_v1 = true;
    machine.sync(&[]).failure(1, "the instance's role");
    assert_eq!(machine.key(&["AWS_IMDSV1_FALLBACK=true"]), "of-instance");
}

#[test]
fn a_busy_metadata_service_of_the_first_version_does_not_change_the_identity() {
    let (machine, v1) = (Machine::new(), ["AWS_IMDSV1_FALLBACK=true"]);
    machine.services.lock().unwrap().has_only_v1 = true;
    machine.services.lock().unwrap().busy = u32::MAX;
    machine.sync(&v1).failure(1, "503");
    assert_eq!(machine.s3.take_heads(), [""; 0]);
    machine.services.lock().unwrap().busy = 1;
    assert_eq!(machine.key(&v1), "of-instance");
    machine.services.lock().unwrap().has_no_role = true;
    assert_eq!(machine.key(&v1), "of-default");
}

#[test]
fn a_busy_agent_is_asked_again_and_never_through_a_proxy() {
    let machine = Machine::new();
    machine.services.lock().unwrap().busy = 1;
    let token_file = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=~/word";
    assert_eq!(machine.key(&[AGENT, token_file]), "of-container");
    assert_eq!(machine.requests(), ["/agent", "/agent"]);
    // The bucket's server doubles as the proxy, so it would see the request.
    let proxy = format!("HTTP_PROXY=http://127.0.0.1:{}", machine.s3.port());
    machine.sync(&[AGENT, token_file, &proxy]);
    assert_eq!(machine.requests(), ["/agent"]);
}

#[test]
fn a_source_that_fails_is_named_in_one_sentence_and_no_other_identity_is_used() {
    let machine = Machine::new();
    fs::remove_file(machine.home.path().join(SSO_CACHE)).unwrap();
    let wrong_token = "AWS_WEB_IDENTITY_TOKEN_FILE=~/process.json";
    for (variables, status, message) in [
        (&[AGENT][..], 1, "the container's role provided no"),
        (&[wrong_token, WEB_ROLE], 1, "AccessDenied: Not authorized"),
        (&["AWS_PROFILE=sso"], 1, "aws sso login --profile sso"),
        (&["AWS_PROFILE=missing"], 2, "the profile `missing`"),
        (&["AWS_ACCESS_KEY_ID=a"], 2, "AWS_SECRET_ACCESS_KEY"),
    ] {
        let ran = machine.sync(variables).failure(status, message);
        assert!(!ran.err.contains(['{', '<']), "{}", ran.err);
        assert_eq!(machine.s3.take_heads(), [""; 0]);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_keeps_writing_after_its_first_credentials_have_expired() {
    crate::support::always_upload();
    let machine = Machine::new();
    machine.services.lock().unwrap().short_lived = Some("first");
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let environment = machine.environment(&[AGENT, AGENT_TOKEN]);
    let mut format = Command::new("env");
    format
        .args(&environment)
        .args([HELIOFS, "format", &cluster.url(), "photos"])
        .args(["--storage", "s3", "--bucket", &machine.s3.url("b")])
        .arg("--token-file")
        .arg(&cluster.token_file);
    run(&mut format).success();
    let environment = environment.iter().map(String::as_str);
    let wrapper: Vec<_> = ["env"].into_iter().chain(environment).collect();
    let mount = Mount::wrapped(&wrapper, &cluster, "photos", &[]);
    let store = || {
        fs::write(mount.join("file"), vec![1; 100_000]).unwrap();
        let file = fs::File::open(mount.join("file")).unwrap();
        file.sync_all().unwrap();
    };
    store();
    machine.services.lock().unwrap().short_lived = Some("second");
    wait_for("the new credentials", Duration::from_secs(60), || {
        store();
        let heads = machine.s3.take_heads();
        let is_new = |head: &String| head.contains("Credential=second/");
        heads.iter().any(is_new).then_some(())
    });
    machine.s3.set(&[Habit::Expired("first")]);
    store();
    mount.unmount();
}
