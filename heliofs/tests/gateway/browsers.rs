//! What browsers send: forms and cross-origin requests.

use std::fs;
use std::process::Command;

use object_store::ObjectStoreExt;

use super::served::{Gateway, curl, expect};
use super::{VOLUME, gateway_alone, wait};
use crate::support::cluster::run;
use crate::support::scratch;

/// Posts a file with a policy for keys below `in/` and for at most 6 MB.
fn post(gateway: &Gateway, key: &str, content: &[u8]) -> (u16, String) {
    let policy = r#"{"expiration": "2999-01-01T00:00:00Z", "conditions": [{"bucket": "bucket"},
        ["starts-with", "$key", "in/"], {"Expires": "0"}, ["content-length-range", 1, 6000000]]}"#;
    let sign = r#"p=$(printf %s "$0" | base64 -w0); echo "$p";
        printf %s "$p" | openssl dgst -sha1 -hmac "$1" -binary | base64"#;
    // The spawner takes one line for each command.
    let [sign, policy] = [sign, policy].map(|text| text.replace('\n', " "));
    let signed = run(Command::new("sh").args(["-c", &sign, &policy, &gateway.secret]));
    let signed = signed.success().out;
    let (policy, signature) = signed.trim().split_once('\n').unwrap();
    let folder = scratch();
    let path = folder.path().join("table.csv");
    fs::write(&path, content).unwrap();
    let fields = [
        format!("key={key}"),
        "Expires=0".to_owned(),
        "AWSAccessKeyId=heliofs".to_owned(),
        format!("policy={policy}"),
        format!("signature={signature}"),
        format!("file=@{}", path.display()),
    ];
    let url = format!("{}/bucket", gateway.url);
    let fields = fields.iter().flat_map(|field| ["-F", field]);
    curl(&fields.chain(["-H", "Expect:", &url]).collect::<Vec<_>>())
}

#[test]
#[ignore = "needs openssl"]
fn a_form_uploads_any_bytes_under_the_name_of_its_file() {
    let (cluster, gateway) = gateway_alone(&[]);
    let table = b"1,2\r\n".repeat(1_000_000);
    expect(
        post(&gateway, "in/${filename}", &table),
        204,
        &[&format!("location: {}/bucket/in/table.csv", gateway.url)],
    );
    expect(
        post(&gateway, "in/${filename}", b""),
        400,
        &["EntityTooSmall"],
    );
    expect(
        post(&gateway, "out/${filename}", b"x"),
        403,
        &["AccessDenied"],
    );
    let read_only = Gateway::of(&cluster, VOLUME, &["--read-only"]);
    expect(
        post(&read_only, "in/${filename}", b"x"),
        403,
        &["AccessDenied"],
    );
    let store = gateway.bucket("bucket");
    let stored = wait(async { store.get(&"in/table.csv".into()).await?.bytes().await });
    assert!(stored.unwrap() == table);
    expect(
        gateway.ask("GET", "bucket/in/table.csv", &["range: bytes=0-0"]),
        206,
        &["expires: 0"],
    );
}

#[test]
fn the_cors_rules_of_a_bucket_apply_at_every_gateway() {
    let (cluster, first) = gateway_alone(&[]);
    let second = Gateway::of(&cluster, VOLUME, &["--allow-origin", "https://all.test"]);
    let rules = "<CORSConfiguration><CORSRule><AllowedOrigin>https://app.test</AllowedOrigin>\
        <AllowedMethod>GET</AllowedMethod><ExposeHeader>ETag</ExposeHeader></CORSRule></CORSConfiguration>";
    let wrong = rules.replace("GET", "PATCH");
    expect(
        first.ask_with("PUT", "bucket?cors=", &["-d", &wrong]),
        400,
        &["InvalidRequest"],
    );
    expect(
        first.ask_with("PUT", "bucket?cors=", &["-d", rules]),
        200,
        &[],
    );
    expect(
        second.ask("GET", "bucket?cors=", &[]),
        200,
        &["https://app.test"],
    );
    let preflight = |gateway: &Gateway, path: &str, origin: &str| {
        let (url, origin) = (
            format!("{}/{path}", gateway.url),
            format!("origin: {origin}"),
        );
        curl(&[
            "-X",
            "OPTIONS",
            "-H",
            &origin,
            "-H",
            "access-control-request-method: GET",
            &url,
        ])
    };
    let allowed = ["allow-origin: https://app.test", "expose-headers: ETag"];
    for gateway in [&first, &second] {
        expect(
            preflight(gateway, "bucket/a?X-Amz-Signature=0", "https://app.test"),
            200,
            &allowed,
        );
        expect(
            gateway.ask("GET", "bucket/a", &["origin: https://app.test"]),
            404,
            &allowed,
        );
    }
    expect(
        preflight(&second, "bucket/a", "https://all.test"),
        200,
        &["allow-origin: https://all.test"],
    );
    expect(
        preflight(&first, "bucket/a", "https://other.test"),
        403,
        &["AccessForbidden"],
    );
    expect(
        preflight(&first, "other/a", "https://app.test"),
        403,
        &["AccessForbidden"],
    );
    expect(first.ask("DELETE", "bucket?cors=", &[]), 204, &[]);
    expect(preflight(&first, "bucket/a", "https://app.test"), 403, &[]);
    expect(
        second.ask("GET", "bucket?cors=", &[]),
        404,
        &["NoSuchCORSConfiguration"],
    );
}
