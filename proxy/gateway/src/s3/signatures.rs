//! Rejects signatures by their form, before s3s verifies them.

use axum::extract::Request;
use s3s::region::Region;
use s3s::{S3Result, s3_error};

use super::errors::with_fields;
use crate::objects::name::parameters;

/// The longest life of a presigned URL. Source: the limit of S3.
const EXPIRES_MAX: u64 = 7 * 24 * 3600;

const PRESIGNED: [&str; 6] = [
    "X-Amz-Algorithm",
    "X-Amz-Credential",
    "X-Amz-Signature",
    "X-Amz-Date",
    "X-Amz-SignedHeaders",
    "X-Amz-Expires",
];

/// Whether a request claims an S3 signature of any version.
pub(crate) fn is_signed(request: &Request) -> bool {
    let mut query = parameters(request.uri().query().unwrap_or_default());
    let header = request.headers().get("authorization");
    header.is_some_and(|header| header.as_bytes().starts_with(b"AWS"))
        || query.any(|(name, _)| matches!(&name[..], "X-Amz-Signature" | "AWSAccessKeyId"))
}

pub(super) fn check(request: &Request) -> S3Result<()> {
    let query: Vec<_> = parameters(request.uri().query().unwrap_or_default()).collect();
    let value = |wanted: &str| {
        query
            .iter()
            .find(|(name, _)| name == wanted)
            .map(|it| &it.1)
    };
    let header = request.headers().get("authorization");
    let header = header.map(|header| String::from_utf8_lossy(header.as_bytes()));
    // s3s does not compare these in constant time.
    if value("Signature").or(value("AWSAccessKeyId")).is_some()
        || header.as_ref().is_some_and(|it| it.starts_with("AWS "))
    {
        return Err(s3_error!(
            InvalidRequest,
            "Signature Version 2 is not supported. Please use AWS4-HMAC-SHA256. In boto3, create \
             the client with config=botocore.config.Config(signature_version='s3v4'). For the AWS \
             CLI, run: aws configure set default.s3.signature_version s3v4"
        ));
    }
    if value("X-Amz-Signature").is_some() {
        if let Some(missing) = PRESIGNED.iter().find(|name| value(name).is_none()) {
            return Err(s3_error!(
                AuthorizationQueryParametersError,
                "A presigned URL requires the parameter {missing}."
            ));
        }
        return match value("X-Amz-Expires").and_then(|it| it.parse::<u64>().ok()) {
            Some(..=EXPIRES_MAX) => Ok(()),
            _ => Err(s3_error!(
                AuthorizationQueryParametersError,
                "X-Amz-Expires must be less than a week (in seconds); that is, the given \
                 X-Amz-Expires must be less than {EXPIRES_MAX} seconds"
            )),
        };
    }
    let Some(header) = header else {
        return Ok(());
    };
    if !header.starts_with("AWS4-") {
        return Err(s3_error!(InvalidArgument, "Unsupported Authorization Type"));
    }
    let scope = header
        .split("Credential=")
        .nth(1)
        .and_then(|it| it.split(',').next());
    let region = scope.and_then(|it| it.rsplit('/').nth(2));
    if let Some(region) = region.filter(|it| !it.is_empty() && Region::new((*it).into()).is_err()) {
        // s3cmd signs for the region `US`, and repeats the request for the one that this names.
        let error = s3_error!(
            AuthorizationHeaderMalformed,
            "The authorization header is malformed; the region {region:?} is wrong; expecting 'us-east-1'"
        );
        return Err(with_fields(error, &[("Region", "us-east-1")]));
    }
    let fields = ["Credential=", "SignedHeaders=", "Signature="];
    match fields.iter().all(|field| header.contains(field)) {
        true => Ok(()),
        false => Err(s3_error!(
            AuthorizationHeaderMalformed,
            "The authorization header is malformed; it requires three components: Credential, \
             SignedHeaders, and Signature."
        )),
    }
}
