//! The AWS SDK for Rust as a client of `scripts/objects/test_sdks.py`. It is in this crate because
//! that already builds the SDK.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use aws_sdk_s3::Client;
use aws_sdk_s3::config::retry::RetryConfig;
use aws_sdk_s3::config::{Credentials, Region};
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_s3::operation::get_object::builders::GetObjectFluentBuilder;
use aws_sdk_s3::operation::put_object::builders::PutObjectFluentBuilder;
use aws_sdk_s3::presigning::PresigningConfig;
use aws_sdk_s3::types::{ChecksumAlgorithm, ChecksumMode, CompletedMultipartUpload, CompletedPart};
use serde::Deserialize;
use serde_json::{Value, json};

const PART_BYTES: usize = 5 << 20;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Request {
    op: String,
    bucket: String,
    key: String,
    file: String,
    method: Option<String>,
    source: Option<String>,
    delimiter: Option<String>,
    range: Option<String>,
    if_match: Option<String>,
    if_none_match: Option<String>,
    metadata: Option<HashMap<String, String>>,
}

/// Names the request's object in an operation.
macro_rules! on {
    ($operation:expr, $request:expr) => {
        $operation.bucket(&$request.bucket).key(&$request.key)
    };
}

/// The output of an operation. An error of the service becomes the response.
macro_rules! send {
    ($operation:expr) => {
        match $operation.send().await {
            Err(SdkError::ServiceError(error)) => {
                let (status, code) = (error.raw().status().as_u16(), error.err().code());
                return Ok(json!({"status": status, "code": code}));
            }
            output => output?,
        }
    };
}

fn get(client: &Client, request: &Request) -> GetObjectFluentBuilder {
    on!(client.get_object(), request)
        .set_range(request.range.clone())
        .set_if_match(request.if_match.clone())
        .set_if_none_match(request.if_none_match.clone())
}

fn put(client: &Client, request: &Request) -> PutObjectFluentBuilder {
    on!(client.put_object(), request)
        .set_metadata(request.metadata.clone())
        .set_if_match(request.if_match.clone())
        .set_if_none_match(request.if_none_match.clone())
}

async fn upload_parts(client: &Client, request: &Request, data: &[u8]) -> Result<Value> {
    let create = on!(client.create_multipart_upload(), request)
        .set_metadata(request.metadata.clone())
        .checksum_algorithm(ChecksumAlgorithm::Crc32);
    let id = send!(create).upload_id.ok_or("there is no upload ID")?;
    let mut parts = CompletedMultipartUpload::builder();
    for (number, bytes) in (1..).zip(data.chunks(PART_BYTES)) {
        let part = on!(client.upload_part(), request).upload_id(&id);
        let output = send!(part.part_number(number).body(bytes.to_vec().into()));
        let part = CompletedPart::builder()
            .part_number(number)
            .set_e_tag(output.e_tag)
            .set_checksum_crc32(output.checksum_crc32);
        parts = parts.parts(part.build());
    }
    let complete = on!(client.complete_multipart_upload(), request).upload_id(id);
    Ok(json!({"etag": send!(complete.multipart_upload(parts.build())).e_tag}))
}

/// Reads one part after the other, and verifies the checksum of each.
async fn download(client: &Client, request: &Request) -> Result<Value> {
    let mut data = Vec::new();
    for number in 1.. {
        let part = get(client, request).checksum_mode(ChecksumMode::Enabled);
        let output = send!(part.part_number(number));
        data.extend(output.body.collect().await?.into_bytes());
        if number >= output.parts_count.unwrap_or(1) {
            break;
        }
    }
    std::fs::write(&request.file, data)?;
    Ok(json!({}))
}

async fn presign(client: &Client, request: &Request) -> Result<Value> {
    let config = PresigningConfig::expires_in(Duration::from_secs(600))?;
    let link = match request.method.as_deref() {
        Some("PUT") => put(client, request).presigned(config).await?,
        _ => get(client, request).presigned(config).await?,
    };
    let headers: HashMap<&str, &str> = link.headers().collect();
    Ok(json!({"url": link.uri(), "headers": headers}))
}

async fn list(client: &Client, request: &Request) -> Result<Value> {
    let list = client.list_objects_v2().bucket(&request.bucket);
    let pages = list.set_delimiter(request.delimiter.clone()).max_keys(2);
    let pages = pages.into_paginator().send().try_collect().await?;
    let objects = pages.iter().flat_map(|page| page.contents());
    let groups = pages.iter().flat_map(|page| page.common_prefixes());
    let keys = Vec::from_iter(objects.map(|it| it.key()));
    Ok(json!({"keys": keys, "prefixes": Vec::from_iter(groups.map(|it| it.prefix()))}))
}

async fn respond(client: &Client, request: &Request) -> Result<Value> {
    let data = std::fs::read(&request.file)?;
    Ok(match &request.op[..] {
        "upload" if data.len() > PART_BYTES => upload_parts(client, request, &data).await?,
        "upload" | "put" => json!({"etag": send!(put(client, request).body(data.into())).e_tag}),
        "get" => {
            let output = send!(get(client, request).checksum_mode(ChecksumMode::Enabled));
            std::fs::write(&request.file, output.body.collect().await?.into_bytes())?;
            json!({"etag": output.e_tag, "metadata": output.metadata})
        }
        "head" => {
            let head = on!(client.head_object(), request)
                .set_if_match(request.if_match.clone())
                .set_if_none_match(request.if_none_match.clone());
            let it = send!(head);
            json!({"etag": it.e_tag, "length": it.content_length, "metadata": it.metadata})
        }
        "copy" => {
            let copy = on!(client.copy_object(), request).set_copy_source(request.source.clone());
            json!({"etag": send!(copy).copy_object_result.and_then(|it| it.e_tag)})
        }
        "delete" => {
            send!(on!(client.delete_object(), request));
            json!({})
        }
        "download" => download(client, request).await?,
        "presign" => presign(client, request).await?,
        "list" => list(client, request).await?,
        other => return Err(format!("unknown operation {other:?}").into()),
    })
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let variable = |name: &str| std::env::var(name);
    let (key, secret) = (
        variable("AWS_ACCESS_KEY_ID")?,
        variable("AWS_SECRET_ACCESS_KEY")?,
    );
    let config = aws_sdk_s3::Config::builder()
        .credentials_provider(Credentials::new(key, secret, None, None, "environment"))
        .endpoint_url(variable("GATEWAY")?)
        .force_path_style(true)
        .region(Region::new("us-east-1"))
        .retry_config(RetryConfig::disabled());
    let client = Client::from_conf(config.build());
    for line in std::io::stdin().lines() {
        let request = serde_json::from_str(&line?)?;
        println!("{}", Box::pin(respond(&client, &request)).await?);
    }
    Ok(())
}
