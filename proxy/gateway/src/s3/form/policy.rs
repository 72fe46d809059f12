//! Verifies the signed policy of a form, and the form's fields against it.

use std::ops::RangeInclusive;
use std::time::SystemTime;

use aws_lc_rs::hmac;
use s3s::dto::Timestamp;
use s3s::post_policy::{PostPolicy, PostPolicyCondition as Condition};
use s3s::{S3Result, s3_error};

use super::Fields;
use crate::keys::Keys;
use crate::s3::sums::unbase64;

/// Fields that need no condition.
const EXEMPT: [&str; 5] = [
    "awsaccesskeyid",
    "policy",
    "signature",
    "submit",
    "x-amz-signature",
];

fn required<'a>(fields: &'a Fields, name: &str) -> S3Result<&'a str> {
    let value = fields.get(name).map(String::as_str);
    value.ok_or_else(|| {
        s3_error!(
            InvalidArgument,
            "Bucket POST must contain a field named '{name}'."
        )
    })
}

/// The access key that signed the policy.
fn signer<'a>(keys: &Keys, fields: &'a Fields) -> S3Result<&'a str> {
    let secret = |access_key: &str| match keys.find(access_key) {
        Some(holder) => Ok(holder.secret),
        None => Err(s3_error!(
            InvalidAccessKeyId,
            "no access token has this name"
        )),
    };
    let (access_key, key, signature) = if let Some(signature) = fields.get("x-amz-signature") {
        if required(fields, "x-amz-algorithm")? != "AWS4-HMAC-SHA256" {
            return Err(s3_error!(
                InvalidArgument,
                "x-amz-algorithm must be AWS4-HMAC-SHA256"
            ));
        }
        let scope: Vec<_> = required(fields, "x-amz-credential")?
            .rsplitn(5, '/')
            .collect();
        let [
            end @ "aws4_request",
            service @ "s3",
            region,
            date,
            access_key,
        ] = scope[..]
        else {
            return Err(s3_error!(
                InvalidArgument,
                "x-amz-credential must be ACCESS-KEY/DATE/REGION/s3/aws4_request"
            ));
        };
        let first = format!("AWS4{}", secret(access_key)?);
        let first = hmac::Key::new(hmac::HMAC_SHA256, first.as_bytes());
        let key = [date, region, service, end]
            .iter()
            .fold(first, |key, step| {
                hmac::Key::new(
                    hmac::HMAC_SHA256,
                    hmac::sign(&key, step.as_bytes()).as_ref(),
                )
            });
        (access_key, key, hex::decode(signature).ok())
    } else if let Some(signature) = fields.get("signature") {
        // Version 2, with which boto3 signs forms by default.
        let access_key = required(fields, "awsaccesskeyid")?;
        let key = hmac::Key::new(
            hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY,
            secret(access_key)?.as_bytes(),
        );
        (access_key, key, unbase64(signature))
    } else {
        return Err(s3_error!(AccessDenied, "requests must be signed"));
    };
    let policy = required(fields, "policy")?;
    match hmac::verify(&key, policy.as_bytes(), &signature.unwrap_or_default()) {
        Ok(()) => Ok(access_key),
        Err(_) => Err(s3_error!(SignatureDoesNotMatch)),
    }
}

/// The access key of a form, and the sizes that its file may have.
pub(super) fn check(
    keys: &Keys,
    bucket: &str,
    fields: &Fields,
) -> S3Result<(String, RangeInclusive<u64>)> {
    let access_key = signer(keys, fields)?;
    let policy = PostPolicy::from_base64(required(fields, "policy")?)
        .map_err(|error| s3_error!(InvalidPolicyDocument, "Invalid Policy: {error}"))?;
    let denied = |why: String| s3_error!(AccessDenied, "Invalid according to Policy: {why}");
    if Timestamp::from(SystemTime::now()) >= policy.expiration {
        return Err(denied("Policy expired.".to_owned()));
    }
    let value = |field: &str| match field {
        "bucket" => bucket,
        field => fields.get(field).map_or("", String::as_str),
    };
    let (mut least, mut most, mut covered) = (0, u64::MAX, Vec::new());
    for condition in &policy.conditions {
        let (field, holds) = match condition {
            Condition::Eq {
                field,
                value: wanted,
            } => (field, value(field) == wanted),
            // A browser goes by the last type of a list.
            Condition::StartsWith { field, prefix } if field == "content-type" => {
                let mut kinds = value(field).split(',');
                (
                    field,
                    kinds.all(|kind| kind.trim_start().starts_with(prefix)),
                )
            }
            Condition::StartsWith { field, prefix } => (field, value(field).starts_with(prefix)),
            Condition::ContentLengthRange { min, max } => {
                (least, most) = (least.max(*min), most.min(*max));
                continue;
            }
        };
        if !holds {
            return Err(denied(format!(
                "Policy Condition failed for the field {field}."
            )));
        }
        covered.push(field);
    }
    let is_extra = |name: &&String| {
        !covered.contains(name)
            && !EXEMPT.contains(&name.as_str())
            && !name.starts_with("x-ignore-")
    };
    match fields.keys().find(is_extra) {
        Some(name) => Err(denied(format!("Extra input fields: {name}"))),
        None => Ok((access_key.to_owned(), least..=most)),
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};

    use super::*;
    use crate::keys::Holder;

    /// The error code of a form for the bucket `inbox`, whose fields are changed after signing.
    fn code(expiration: &str, bucket: &str, changes: &[(&str, &str)]) -> Option<String> {
        let keys = Keys::default();
        let holder = Holder {
            secret: "secret".to_owned(),
            read_only: false,
        };
        keys.set([("ann".to_owned(), holder)].into());
        let policy = BASE64_STANDARD.encode(format!(
            r#"{{"expiration": "{expiration}-01-01T00:00:00Z", "conditions": [{{"bucket": "inbox"}},
                ["starts-with", "$key", "in/"], ["starts-with", "$Content-Type", "image/"]]}}"#
        ));
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, b"secret");
        let signature = BASE64_STANDARD.encode(hmac::sign(&key, policy.as_bytes()));
        let fields = [
            ("awsaccesskeyid", "ann"),
            ("policy", &policy),
            ("signature", &signature),
            ("key", "in/a"),
            ("content-type", "image/png"),
        ];
        let fields = fields.iter().chain(changes);
        let fields = fields.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let checked = check(&keys, bucket, &fields.collect());
        checked.err().map(|error| error.code().as_str().to_owned())
    }

    #[test]
    fn a_form_can_do_only_what_its_signed_policy_allows() {
        assert_eq!(code("2999", "inbox", &[("x-ignore-me", "x")]), None);
        assert_eq!(code("2001", "inbox", &[]).unwrap(), "AccessDenied");
        assert_eq!(code("2999", "other", &[]).unwrap(), "AccessDenied");
        for (change, expected) in [
            (("key", "out/a"), "AccessDenied"),
            (("content-type", "image/png, text/html"), "AccessDenied"),
            (("x-amz-meta-a", "b"), "AccessDenied"),
            (("signature", ""), "SignatureDoesNotMatch"),
            (("policy", "e30="), "SignatureDoesNotMatch"),
            (("awsaccesskeyid", "bob"), "InvalidAccessKeyId"),
        ] {
            assert_eq!(
                code("2999", "inbox", &[change]).unwrap(),
                expected,
                "{change:?}"
            );
        }
    }
}
