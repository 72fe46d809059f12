//! The fields of requests and responses that SDKs other than boto3 rely on.

use super::gateway_alone;
use super::served::{Gateway, expect, header};

fn put(gateway: &Gateway, path: &str, content: &str) -> String {
    let (status, response) = gateway.ask_with("PUT", path, &["-d", content]);
    assert_eq!(status, 200, "{response}");
    header(&response, "etag").to_owned()
}

#[test]
fn a_304_has_validators_and_announces_no_body() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let etag = put(&gateway, "bucket/file?cache-control=no-cache", "state");
    let condition = format!("if-none-match: \"other\", {etag}");
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        let response = gateway.ask_with("GET", "bucket/file", &[version, "-H", &condition]);
        let text = response.1.clone();
        expect(
            response,
            304,
            &[&etag, "last-modified: ", "cache-control: no-cache"],
        );
        assert!(text.ends_with("\r\n\r\n"), "{text}");
        for name in ["content-length", "content-type", "transfer-encoding"] {
            assert!(!text.contains(name), "{text}");
        }
    }
}

#[test]
fn conditions_take_lists_of_etags_and_the_dates_that_clients_send() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let list = format!("\"other\", {}", put(&gateway, "bucket/file", "a"));
    let (if_match, if_none_match) = (
        format!("if-match: {list}"),
        format!("if-none-match: {list}"),
    );
    for (method, headers, status) in [
        ("GET", &[&if_match[..]][..], 200),
        ("GET", &["if-match: \"a\", \"b\""], 412),
        (
            "GET",
            &["if-unmodified-since: Thu, 1 Jan 2026 00:00:00 GMT"],
            412,
        ),
        ("GET", &["if-modified-since: 0"], 200),
        ("PUT", &[&if_none_match], 412),
        ("PUT", &["if-none-match: \"a"], 400),
        ("DELETE", &["if-match: \"a\", \"b\""], 412),
        ("DELETE", &["if-match: ?"], 412),
        ("DELETE", &[&if_match], 204),
    ] {
        let (found, response) = gateway.ask(method, "bucket/file", headers);
        assert_eq!(found, status, "{method} {headers:?}: {response}");
    }
}

#[test]
fn errors_have_the_fields_of_s3() {
    let (_cluster, gateway) = gateway_alone(&[]);
    put(&gateway, "bucket/empty", "");
    let fields = [
        "content-type: application/xml",
        "<RangeRequested>bytes=0-9</RangeRequested><ActualObjectSize>0</ActualObjectSize>",
    ];
    let response = gateway.ask("GET", "bucket/empty", &["range: bytes=0-9"]);
    assert!(!response.1.contains("x-heliofs"), "{}", response.1);
    expect(response, 416, &fields);
    expect(
        gateway.ask("GET", "bucket/empty", &["range: bytes=-9"]),
        200,
        &["content-length: 0"],
    );
    for (path, status, field) in [
        ("bucket/empty?partNumber=2", 416, "<ActualPartCount>1<"),
        ("bucket/a%26%C3%BC", 404, "<Key>a&amp;ü</Key>"),
        ("missing/a", 404, "<BucketName>missing<"),
        ("bucket/a?uploadId=7", 404, "<UploadId>7<"),
    ] {
        expect(gateway.ask("GET", path, &[]), status, &[field]);
    }
}

#[test]
fn headers_in_the_query_are_honoured() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let query = "Content-Type=text%2Fcsv&x-amz-meta-owner=bob&x-amz-tagging=a%3Db";
    put(&gateway, &format!("bucket/file?{query}"), "first");
    for (query, header, code) in [
        ("x-amz-checksum-crc32=NhCmhg%3D%3D", "a: b", "BadDigest"),
        (
            "Content-MD5=1B2M2Y8AsgTpgAmY7PhCfg%3D%3D",
            "a: b",
            "BadDigest",
        ),
        ("x-amz-meta-a=%0A", "a: b", "InvalidArgument"),
        ("x-amz-meta-a=1", "x-amz-meta-a: 2", "InvalidArgument"),
    ] {
        let path = format!("bucket/file?{query}");
        expect(
            gateway.ask_with("PUT", &path, &["-H", header, "-d", "second"]),
            400,
            &[code],
        );
    }
    let stored = [
        "text/csv",
        "x-amz-meta-owner: bob",
        "x-amz-tagging-count: 1",
        "first",
    ];
    expect(gateway.ask("GET", "bucket/file", &[]), 200, &stored);
}

#[test]
fn an_upload_in_parts_may_have_the_type_of_a_form() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let kind = "content-type: multipart/form-data; boundary=x";
    let begun = gateway.ask("POST", "bucket/mail?uploads=", &[kind]).1;
    let id = begun
        .split("UploadId>")
        .nth(1)
        .expect(&begun)
        .trim_end_matches("</");
    let etag = put(
        &gateway,
        &format!("bucket/mail?partNumber=1&uploadId={id}"),
        "a",
    );
    let parts = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>\
         </CompleteMultipartUpload>"
    );
    let path = format!("bucket/mail?uploadId={id}");
    let location = format!("<Location>{}/bucket/mail<", gateway.url);
    expect(
        gateway.ask_with("POST", &path, &["-d", &parts]),
        200,
        &[&location],
    );
    expect(gateway.ask("GET", "bucket/mail", &[]), 200, &[kind]);
}
