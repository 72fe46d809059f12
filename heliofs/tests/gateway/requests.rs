//! What ordinary clients send, and the errors that they expect.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use axum::http::Method;
use object_store::ObjectStoreExt;
use object_store::signer::Signer;

use super::served::{Gateway, curl, expect, header};
use super::{VOLUME, gateway_alone, wait};
use crate::support::{Cluster, scratch};

fn put(gateway: &Gateway, path: &str, content: &str) {
    expect(gateway.ask_with("PUT", path, &["-d", content]), 200, &[]);
}

fn swift_login(gateway: &Gateway, url: &str) -> String {
    let (key, url) = (
        format!("X-Auth-Key: {}", gateway.secret),
        format!("{url}/auth/v1.0"),
    );
    curl(&["-k", "-H", "X-Auth-User: heliofs", "-H", &key, &url]).1
}

#[test]
fn headers_that_s3_takes_as_text_come_back_as_they_were() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let headers = [
        "content-disposition: attachment; filename=\"Grüße.txt\"",
        "expires: 0",
    ];
    let sent = ["-H", headers[0], "-H", headers[1], "-d", "0123456789"];
    expect(gateway.ask_with("PUT", "bucket/file", &sent), 200, &[]);
    expect(gateway.ask("GET", "bucket/file", &[]), 200, &headers);
    let copy = [
        headers[0],
        headers[1],
        "x-amz-copy-source: bucket/file",
        "x-amz-metadata-directive: REPLACE",
    ];
    expect(gateway.ask("PUT", "bucket/copy", &copy), 200, &[]);
    expect(gateway.ask("GET", "bucket/copy", &[]), 200, &headers);
    expect(
        gateway.ask("GET", "bucket/file?response-expires=-1", &[]),
        200,
        &["expires: -1"],
    );
    let renamed = "bucket/file?response-content-disposition=%C3%BC";
    let disposition = ["content-disposition: ü\r"];
    expect(gateway.ask("GET", renamed, &[]), 200, &disposition);
    let login = swift_login(&gateway, &gateway.url);
    let token = format!("x-auth-token: {}", header(&login, "x-auth-token"));
    let swift = format!("{}/bucket/file", header(&login, "x-storage-url"));
    expect(curl(&["-H", &token, &swift]), 200, &headers[..1]);
    let files = scratch();
    let large = files.path().join("large");
    fs::write(&large, vec![b'x'; 3 << 20]).unwrap();
    let body = format!("@{}", large.display());
    let sent = ["-H", headers[0], "--http1.0", "--data-binary", &body];
    expect(gateway.ask_with("PUT", "bucket/large", &sent), 200, &[]);
    let ranges = "range: bytes=0-1,4-5";
    expect(
        gateway.ask("GET", "bucket/file", &[ranges]),
        200,
        &["0123456789"],
    );

    // These requests take another way through the gateway, which must check as much.
    let url = format!("{}/bucket/file", gateway.url);
    expect(curl(&["-H", ranges, &url]), 403, &["AccessDenied"]);
    expect(
        curl(&["-X", "PUT", "-H", headers[1], &url]),
        403,
        &["AccessDenied"],
    );
    let (store, key) = (gateway.bucket("bucket"), "file".into());
    let link = wait(store.signed_url(Method::GET, &key, Duration::from_secs(600))).unwrap();
    expect(curl(&["-H", ranges, link.as_str()]), 200, &["0123456789"]);
    expect(
        curl(&["-X", "PUT", "-H", headers[1], link.as_str()]),
        403,
        &["SignatureDoesNotMatch", "SHA-256 of the token"],
    );
    // CloudFront adds this after the client has signed.
    expect(curl(&["-H", "x-amz-cf-id: a", link.as_str()]), 200, &[]);
}

#[test]
fn a_control_character_in_a_key_is_written_as_a_reference() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let (path, key) = ("bucket/a%01%0D", ["<Key>a&#x1;&#xD;</Key>"]);
    put(&gateway, path, "content");
    expect(gateway.ask("GET", "bucket?list-type=2", &[]), 200, &key);
    expect(
        gateway.ask("POST", &format!("{path}?uploads="), &[]),
        200,
        &key,
    );
    expect(gateway.ask("GET", "bucket?uploads=", &[]), 200, &key);
    expect(gateway.ask("GET", "bucket/b%01", &[]), 404, &["b&#x1;"]);
    let tagged = ["-H", "x-amz-tagging: a=x%01y", "-d", "content"];
    expect(gateway.ask_with("PUT", "bucket/tagged", &tagged), 200, &[]);
    let tags = gateway.ask("GET", "bucket/tagged?tagging=", &[]);
    expect(tags, 200, &["<Value>x&#x1;y</Value>"]);
}

#[test]
fn a_resumed_download_gets_no_part_of_another_version() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let login = swift_login(&gateway, &gateway.url);
    let token = format!("x-auth-token: {}", header(&login, "x-auth-token"));
    let swift = format!("{}/bucket/file", header(&login, "x-storage-url"));
    put(&gateway, "bucket/file", "AAAAaaaa");
    let first = gateway.ask("GET", "bucket/file", &[]).1;
    let if_range = format!("if-range: {}", header(&first, "etag"));
    let check = |status, rest: &str| {
        let range = "range: bytes=4-";
        expect(
            gateway.ask("GET", "bucket/file", &[range, &if_range]),
            status,
            &[rest],
        );
        expect(
            curl(&["-H", &token, "-H", range, "-H", &if_range, &swift]),
            status,
            &[rest],
        );
    };
    check(206, "\r\n\r\naaaa");
    put(&gateway, "bucket/file", "BBBBbbbb");
    check(200, "\r\n\r\nBBBBbbbb");
}

#[test]
fn a_key_with_a_carriage_return_is_listed_and_deleted_as_it_is() {
    let (_cluster, gateway) = gateway_alone(&[]);
    put(&gateway, "bucket/Icon%0D", "a\rb");
    expect(gateway.ask("GET", "bucket/Icon%0D", &[]), 200, &["a\rb"]);
    let listing = gateway.ask("GET", "bucket", &[]).1;
    let key = listing
        .split("Key>")
        .find(|it| it.starts_with("Icon&#"))
        .expect(&listing);
    let delete = format!("<Delete><Object><Key>{key}Key></Object></Delete>");
    expect(
        gateway.ask_with("POST", "bucket?delete=", &["-d", &delete]),
        200,
        &["Icon&#"],
    );
    expect(gateway.ask("GET", "bucket/Icon%0D", &[]), 404, &[]);
}

#[test]
fn a_domain_serves_both_styles_on_any_port() {
    let (_cluster, gateway) = gateway_alone(&["--domain", "gw.test"]);
    for (host, path, key) in [
        ("gw.test:9000", "bucket/a", "a"),
        ("bucket.gw.test:9000", "b", "b"),
        ("other-name.test", "bucket/c", "c"),
        ("bucket.gw.test", "v1/d", "v1/d"),
    ] {
        let host = format!("Host: {host}");
        expect(
            gateway.ask_with("PUT", path, &["-H", &host, "-d", &host]),
            200,
            &[],
        );
        expect(
            gateway.ask("GET", &format!("bucket/{key}"), &[]),
            200,
            &[&host],
        );
    }
}

#[test]
fn a_load_balancer_can_speak_http2_without_tls() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let http2 = "--http2-prior-knowledge";
    let put = [http2, "-H", "expires: 0", "-d", "hello"];
    expect(gateway.ask_with("PUT", "bucket/file", &put), 200, &[]);
    let got = gateway.ask_with("GET", "bucket/file", &[http2]);
    expect(got, 200, &["HTTP/2", "expires: 0", "hello"]);
}

#[test]
fn errors_have_the_codes_of_s3_and_a_request_id() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let (_, missing) = gateway.ask("GET", "bucket/missing", &[]);
    let id = format!(
        "<RequestId>{}</RequestId>",
        header(&missing, "x-amz-request-id")
    );
    assert!(missing.contains(&id), "{missing}");
    expect(
        gateway.ask("PUT", "bucket/missing", &["if-match: \"a\""]),
        404,
        &["NoSuchKey"],
    );

    put(&gateway, "bucket/file", "x");
    let (store, key) = (gateway.bucket("bucket"), "file".into());
    let link =
        |seconds| wait(store.signed_url(Method::GET, &key, Duration::from_secs(seconds))).unwrap();
    expect(curl(&[link(604_800).as_str()]), 200, &[]);
    expect(
        curl(&[link(604_801).as_str()]),
        400,
        &["AuthorizationQueryParametersError"],
    );
    let old = format!(
        "{}/bucket/file?AWSAccessKeyId=heliofs&Signature=a&Expires=9",
        gateway.url
    );
    expect(
        curl(&[&old]),
        400,
        &["Config(signature_version=", "<RequestId>"],
    );

    let long = format!("content-type: {}", "x".repeat(70_000));
    let url = format!("{}/bucket/file", gateway.url);
    expect(
        curl(&["-X", "PUT", "-H", &long, &url]),
        400,
        &["RequestHeaderSectionTooLarge"],
    );
    let folder = scratch();
    let document = folder.path().join("document");
    fs::write(&document, " ".repeat(5 << 20)).unwrap();
    let body = [
        "-H",
        "Expect: 100-continue",
        "--data-binary",
        &format!("@{}", document.display()),
    ];
    for (method, path) in [("POST", "bucket?delete="), ("PUT", "bucket/file?tagging=")] {
        expect(
            gateway.ask_with(method, path, &body),
            400,
            &["MaxMessageLengthExceeded", "connection: close"],
        );
    }
    let empty = ["-H", "Expect: 100-continue", "--data-binary", ""];
    expect(
        gateway.ask_with("PUT", "bucket/empty", &empty),
        200,
        &["connection: close"],
    );
    let delete = "<Delete><Object><Key>file</Key></Object></Delete>";
    let damaged = ["-d", delete, "-H", "content-md5: XUFAKrxLKna5cZ2REBfFkg=="];
    expect(
        gateway.ask_with("POST", "bucket?delete=", &damaged),
        400,
        &["BadDigest", "connection: close"],
    );
    let with_cdata = delete.replace("file", "file<![CDATA[&old]]>");
    let deleted = gateway.ask_with("POST", "bucket?delete=", &["-d", &with_cdata]);
    expect(deleted, 400, &["MalformedXML"]);
    let of_s3cmd = gateway.ask_with("GET", "bucket/file", &["--aws-sigv4", "aws:amz:US:s3"]);
    expect(of_s3cmd, 400, &["<Region>us-east-1</Region>"]);
    expect(gateway.ask("GET", "bucket/file", &[]), 200, &[]);
}

#[test]
fn a_gateway_takes_a_passphrase_file_and_gives_swift_the_scheme_of_the_request() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let file = |name: &str| cluster.directory.join(name).display().to_string();
    fs::write(file("passphrase"), "a long passphrase").unwrap();
    fs::set_permissions(file("passphrase"), Permissions::from_mode(0o600)).unwrap();
    let passphrase = ["--passphrase-file", &file("passphrase")];
    cluster.format_file(VOLUME, &[&["--encrypt"][..], &passphrase].concat());
    cluster
        .run(&["cert", "create", "127.0.0.1", "--dir", &file("tls")])
        .success();
    let tls = ["--tls-cert", &file("tls/127.0.0.1.pem")];
    let gateway = Gateway::of(&cluster, VOLUME, &[passphrase, tls].concat());
    expect(gateway.ask("PUT", "bucket", &[]), 200, &[]);
    let store = gateway.bucket("bucket");
    wait(async {
        store.put(&"file".into(), "secret".into()).await.unwrap();
        let read = store.get(&"file".into()).await.unwrap().bytes().await;
        assert_eq!(read.unwrap(), "secret");
    });
    for url in [gateway.url.clone(), gateway.url.replace("http:", "https:")] {
        let login = swift_login(&gateway, &url);
        assert_eq!(
            header(&login, "x-storage-url"),
            format!("{url}/v1/AUTH_{VOLUME}")
        );
    }
}

#[test]
fn swift_shows_a_folder_of_an_s3_client_as_a_directory() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let kind = ["content-type: application/x-directory"];
    expect(gateway.ask("PUT", "bucket/folder/", &kind), 200, &[]);
    let login = swift_login(&gateway, &gateway.url);
    let token = format!("x-auth-token: {}", header(&login, "x-auth-token"));
    let url = format!("{}/bucket/folder/", header(&login, "x-storage-url"));
    let shown = ["content-type: application/directory"];
    expect(curl(&["-H", &token, &url]), 200, &shown);
}

#[test]
fn a_reversed_swift_listing_goes_on_after_a_directory() {
    let (_cluster, gateway) = gateway_alone(&[]);
    for key in ["bucket/a", "bucket/log/", "bucket/log.1"] {
        expect(gateway.ask("PUT", key, &[]), 200, &[]);
    }
    let login = swift_login(&gateway, &gateway.url);
    let token = format!("x-auth-token: {}", header(&login, "x-auth-token"));
    let url = header(&login, "x-storage-url");
    let url = format!("{url}/bucket?reverse=true&marker=log");
    expect(curl(&["-H", &token, &url]), 200, &["log.1\na\n"]);
}
