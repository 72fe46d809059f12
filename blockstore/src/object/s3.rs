//! S3: which bucket a URL means, and its client.

mod manage;
mod signed;

use heliofs_proto::v1::StorageConfig;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum, S3ConditionalPut};
use object_store::client::{HttpClient, HttpConnector};

pub use self::manage::{create_bucket, keeps_deleted};
pub(super) use self::signed::Signed;
use super::backend::cloud::is_url;
use super::{aws_credentials, http};
use crate::{StoreError, StoreOptions};

/// S3's default region, and the one that most compatible servers expect in signatures.
const REGION_DEFAULT: &str = "us-east-1";

/// Providers whose hosts have the bucket's name in front, and what the label behind it begins with. All but Amazon refuse requests with
/// the bucket in the path.
const PROVIDERS: [(&str, &str); 4] = [
    (AMAZON, "s3"),
    (AMAZON_CHINA, "s3"),
    (".aliyuncs.com", "oss"),
    (".myqcloud.com", "cos"),
];
const AMAZON: &str = ".amazonaws.com";
const AMAZON_CHINA: &str = ".amazonaws.com.cn";

/// Where a bucket is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct S3Place {
    /// `http://host:port`, without the bucket; `None` is Amazon's for the region.
    pub endpoint: Option<String>,
    /// The bucket's name.
    pub bucket: String,
    /// Keys begin with this, without slashes at its ends; often empty.
    pub prefix: String,
    /// The region's name.
    pub region: String,
    /// Requests name the bucket in front of the host, not in the path.
    pub host_style: bool,
}

/// A provider's host, taken apart.
struct Known<'a> {
    bucket: Option<&'a str>,
    /// Without the bucket.
    host: &'a str,
    region: Option<&'a str>,
    /// The one that `object_store` makes of the region by itself.
    usual: bool,
    amazon: bool,
}

/// `None`: the host is nobody's that we know.
fn known(host: &str) -> Option<Result<Known<'_>, &'static str>> {
    let (suffix, service) = PROVIDERS
        .into_iter()
        .find(|(suffix, _)| host.ends_with(suffix))?;
    let amazon = service == "s3";
    let labels: Vec<&str> = host[..host.len() - suffix.len()].split('.').collect();
    // A load balancer or an instance may have any store behind it.
    let is_rented = |label: &&str| matches!(*label, "elb" | "compute" | "compute-1");
    if amazon && labels.iter().rev().take(2).any(is_rented) {
        return None;
    }
    let is_service = |label: &&str| {
        let rest = label.strip_prefix(service);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    };
    let Some(at) = labels.iter().rposition(is_service) else {
        return Some(Err(match amazon {
            true => "this Amazon host is not an S3 endpoint",
            false => "this host is not an object store",
        }));
    };
    let behind = |label: &&&str| !matches!(**label, "dualstack" | "vpce");
    let in_service = labels[at].strip_prefix("s3-").filter(|rest| {
        // These are other ways to the same regions.
        !matches!(*rest, "fips" | "accelerate" | "external-1")
    });
    let region = in_service.or_else(|| labels[at + 1..].iter().find(behind).copied());
    // `bucket.vpce-…` belongs to an endpoint's own name, and `s3.` to Alibaba's.
    let own = match labels[..at] {
        [.., _, endpoint] if endpoint.starts_with("vpce-") => 2,
        [.., "s3"] if !amazon => 1,
        _ => 0,
    };
    let bucket_bytes: usize = labels[..at - own].iter().map(|label| label.len() + 1).sum();
    let usual = own == 0 && suffix == AMAZON && labels.len() <= at + 2;
    Some(Ok(Known {
        bucket: (bucket_bytes > 0).then(|| &host[..bucket_bytes - 1]),
        host: &host[bucket_bytes..],
        region: region.filter(|_| amazon),
        usual: usual && (labels[at] == "s3" || in_service.is_some()),
        amazon,
    }))
}

impl S3Place {
    /// Understands `http://host:port/bucket[/prefix]`, the addresses that Amazon, Alibaba and Tencent show, such as
    /// `https://bucket.s3.region.amazonaws.com[/prefix]`, `s3://bucket[/prefix]`, and a bucket's name alone. `?style=host` behind it
    /// puts the bucket in front of the host in requests, `?style=path` into the path. `region` overrides what the URL says.
    pub fn parse(url: &str, region: &str) -> Result<Self, StoreError> {
        let wrong = |why: &str| {
            StoreError::Invalid(format!(
                "`{url}` is not a bucket: {why}; write http://HOST:PORT/BUCKET, \
                 https://BUCKET.s3.REGION.amazonaws.com, or a bucket's name"
            ))
        };
        let (place, style) = match url.split_once("?style=") {
            Some((place, style @ ("host" | "path"))) => (place, Some(style == "host")),
            Some(_) => return Err(wrong("its style is neither host nor path")),
            None => (url, None),
        };
        let (scheme, rest) = match place.split_once("://") {
            Some((scheme @ ("http" | "https"), rest)) => (scheme, rest),
            Some(("s3", rest)) => ("", rest),
            Some(_) => return Err(wrong("unknown scheme")),
            None => ("", place),
        };
        if rest.contains(['?', '#', '@']) {
            return Err(wrong("it contains ?, # or @"));
        }
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = path.trim_matches('/');
        if host.is_empty() {
            return Err(wrong("it has no host or bucket"));
        }
        let known = match scheme {
            "" => None,
            _ => known(host).transpose().map_err(wrong)?,
        };
        let region = match (region, known.as_ref().and_then(|known| known.region)) {
            ("", None) => REGION_DEFAULT,
            ("", Some(found)) => found,
            (given, _) => given,
        };
        let first_and_rest = || path.split_once('/').unwrap_or((path, ""));
        let (bucket, prefix) = match &known {
            _ if scheme.is_empty() => (host, path),
            Some(Known {
                bucket: Some(bucket),
                ..
            }) => (*bucket, path),
            _ => first_and_rest(),
        };
        if bucket.is_empty() {
            return Err(wrong("it has no bucket after the host"));
        }
        if host.contains(' ') || bucket.contains(' ') || prefix.ends_with(' ') {
            return Err(wrong("it has a space at its end, or in its host or bucket"));
        }
        let endpoint = match &known {
            _ if scheme.is_empty() => None,
            Some(known) if known.usual => None,
            Some(known) => Some(format!("{scheme}://{}", known.host)),
            None => Some(format!("{scheme}://{host}")),
        };
        let in_china = || format!("https://s3.{region}{AMAZON_CHINA}");
        let endpoint = endpoint.or_else(|| region.starts_with("cn-").then(in_china));
        let amazon = endpoint.is_none() || known.as_ref().is_some_and(|known| known.amazon);
        // Certificates of Amazon's hosts are good for one more label.
        let by_itself = (amazon && !bucket.contains('.')) || (!amazon && known.is_some());
        Ok(Self {
            endpoint,
            bucket: bucket.to_owned(),
            prefix: prefix.trim_matches('/').to_owned(),
            region: region.to_owned(),
            host_style: style.unwrap_or(by_itself),
        })
    }

    /// Whether the region is left to be said by somebody else.
    pub fn names_no_region(url: &str) -> bool {
        let host = url.split_once("://").filter(|(scheme, _)| *scheme != "s3");
        let host = host.and_then(|(_, rest)| rest.split('/').next());
        host.and_then(known)
            .is_none_or(|known| known.is_ok_and(|known| known.region.is_none()))
    }

    /// The same address, for a server that refuses the bucket in the path. `None`: a style is named already, or the host is a number,
    /// which can't have a name in front.
    pub fn in_host_style(url: &str) -> Option<String> {
        let (_, rest) = url.split_once("://")?;
        let host = rest.split(['/', ':']).next().unwrap_or_default();
        let is_name = host.contains(|c: char| c.is_ascii_alphabetic()) && !rest.starts_with('[');
        (is_name && !url.contains("?style=")).then(|| format!("{url}?style=host"))
    }

    /// Whether it is Amazon's own S3, and no server that resembles it.
    pub fn is_amazon(&self) -> bool {
        let suffixes = [AMAZON, AMAZON_CHINA];
        let ends = |endpoint: &String| suffixes.iter().any(|suffix| endpoint.ends_with(suffix));
        self.endpoint.as_ref().is_none_or(ends)
    }

    /// The address of the bucket's host, with the bucket in it where requests have it there.
    fn address(&self) -> Option<String> {
        let endpoint = self.endpoint.as_deref()?;
        Some(match endpoint.split_once("://") {
            Some((scheme, host)) if self.host_style => {
                format!("{scheme}://{}.{host}", self.bucket)
            }
            _ => endpoint.to_owned(),
        })
    }

    /// The URL of the bucket, as `object_store` builds it.
    fn url(&self) -> String {
        let Self { bucket, region, .. } = self;
        match (self.address(), self.host_style) {
            (Some(address), true) => address,
            (Some(address), false) => format!("{address}/{bucket}"),
            (None, true) => format!("https://{bucket}.s3.{region}{AMAZON}"),
            (None, false) => format!("https://s3.{region}{AMAZON}/{bucket}"),
        }
    }

    /// Fails unless requests can be signed. [`Self::parse`] accepts more, because it also sees the
    /// patterns of sharded volumes.
    fn check(&self) -> Result<(), StoreError> {
        let (url, region) = (self.url(), &self.region);
        let why = if region.contains(|it: char| it.is_control() || "/?#@".contains(it)) {
            format!("{region:?} is not a region; write its name, such as eu-west-1")
        } else if !is_url(&url) {
            format!("{url:?} is not a valid URL; check the bucket's name, host, port and region")
        } else {
            return Ok(());
        };
        Err(StoreError::Invalid(why))
    }

    pub(super) fn plain_http(&self) -> bool {
        self.endpoint
            .as_deref()
            .is_some_and(|endpoint| endpoint.starts_with("http://"))
    }
}

/// A client of the bucket. Nothing is sent yet.
pub fn open(
    config: &StorageConfig,
    options: &StoreOptions,
) -> Result<(AmazonS3, S3Place), StoreError> {
    let (signed, _) = Signed::open(config, options)?;
    Ok((signed.store, signed.place))
}

pub(super) fn invalid(config: &StorageConfig, error: &object_store::Error) -> StoreError {
    StoreError::Invalid(format!("bucket `{}`: {error}", config.bucket))
}

/// The clients that clones of the result build share their connections and credentials.
fn builder(
    config: &StorageConfig,
    place: &S3Place,
    options: &StoreOptions,
) -> Result<(AmazonS3Builder, HttpClient), StoreError> {
    place.check()?;
    let http = http::settings(&config.bucket, !place.plain_http(), options)?;
    let client = http.connector.connect(&http.client);
    let client = client.map_err(|error| invalid(config, &error))?;
    let mut builder = with_encryption(AmazonS3Builder::new(), config)?;
    let (credentials, client) = aws_credentials::find(config, &place.region, &http, client)?;
    if let Some(address) = place.address() {
        builder = builder.with_endpoint(address);
    }
    // Buckets with Object Lock take no put without one. Servers of others may refuse the header, and know this one rather than the
    // cheaper.
    if place.is_amazon() {
        builder = builder.with_checksum_algorithm(Checksum::CRC64NVME);
    } else if options.put_checksums {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    let builder = builder
        .with_credentials(credentials)
        .with_bucket_name(&place.bucket)
        .with_region(&place.region)
        .with_virtual_hosted_style_request(place.host_style)
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        // Many servers have no bulk delete, and we delete one object at a time.
        .with_disable_bulk_delete(true)
        // TLS protects the body already; over plain HTTP the signature's SHA-256 does.
        .with_unsigned_payload(!place.plain_http())
        .with_client_options(http.client)
        .with_http_connector(http::Shared(client.clone()))
        .with_retry(http.retry);
    Ok((builder, client))
}

/// Requests server-side encryption for every new object. Control objects are included, because a
/// bucket policy may reject any put without it.
fn with_encryption(
    builder: AmazonS3Builder,
    config: &StorageConfig,
) -> Result<AmazonS3Builder, StoreError> {
    match (config.sse.as_str(), config.sse_kms_key.as_str()) {
        ("", "") => Ok(builder),
        (method @ ("AES256" | "aws:kms"), "") => {
            // `object_store` does not export the type of this setting.
            let setting = "aws_server_side_encryption".parse();
            Ok(builder.with_config(setting.expect("object_store has this setting"), method))
        }
        ("aws:kms", key) => Ok(builder.with_sse_kms_encryption(key)),
        ("" | "AES256", _) => Err(StoreError::Invalid(
            "a KMS key requires the server-side encryption aws:kms".to_owned(),
        )),
        (other, _) => Err(StoreError::Invalid(format!(
            "unknown server-side encryption `{other}`; use AES256 or aws:kms"
        ))),
    }
}

/// What to do if a server rejected a put because of its encryption or its storage class.
pub(super) fn rejected_setting(code: &str, message: &str) -> Option<&'static str> {
    let text = format!("{code} {message}").to_ascii_lowercase();
    let text = text.replace([' ', '-'], "");
    let is_permanent = code.starts_with("Invalid")
        || matches!(
            code,
            "NotImplemented" | "KMS.DisabledException" | "KMS.NotFoundException"
        );
    if !is_permanent {
        None
    } else if text.contains("storageclass") {
        Some("check that the object store offers the volume's storage class")
    } else if text.contains("encryption") || text.contains("kms") {
        Some("check the volume's server-side encryption and its KMS key")
    } else {
        None
    }
}

/// Whether a server rejected a put because it has no conditional puts. Not all of them respond with
/// status 501: Alibaba OSS responds with 400.
pub(super) fn rejects_conditions(code: &str, message: &str) -> bool {
    let message = message.to_ascii_lowercase();
    let names_condition = message.contains("if-none-match") || message.contains("if-match");
    match code {
        "NotImplemented" => true,
        "InvalidArgument" | "InvalidRequest" | "NotSupported" | "UnsupportedHeader" => {
            names_condition
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(endpoint: Option<&str>, bucket: &str, prefix: &str, region: &str) -> S3Place {
        S3Place {
            endpoint: endpoint.map(str::to_owned),
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            region: region.to_owned(),
            host_style: endpoint.is_none(),
        }
    }

    fn host_style(place: S3Place) -> S3Place {
        S3Place {
            host_style: true,
            ..place
        }
    }

    #[test]
    fn every_usual_way_to_name_a_bucket_is_understood() {
        for (url, region, want) in [
            (
                "http://127.0.0.1:8333/data",
                "",
                place(Some("http://127.0.0.1:8333"), "data", "", "us-east-1"),
            ),
            (
                "https://minio.example/data/My Photos/",
                "eu-1",
                place(Some("https://minio.example"), "data", "My Photos", "eu-1"),
            ),
            (
                "https://minio.example/data/team/a/",
                "eu-1",
                place(Some("https://minio.example"), "data", "team/a", "eu-1"),
            ),
            (
                "https://photos.s3.eu-west-1.amazonaws.com",
                "",
                place(None, "photos", "", "eu-west-1"),
            ),
            (
                "https://s3.eu-west-1.amazonaws.com/photos/x",
                "",
                place(None, "photos", "x", "eu-west-1"),
            ),
            (
                "https://photos.s3.amazonaws.com/",
                "",
                place(None, "photos", "", "us-east-1"),
            ),
            (
                "photos",
                "eu-west-1",
                place(None, "photos", "", "eu-west-1"),
            ),
            ("s3://photos/x", "", place(None, "photos", "x", "us-east-1")),
            (
                "https://photos.s3-eu-west-1.amazonaws.com",
                "",
                place(None, "photos", "", "eu-west-1"),
            ),
            (
                "https://minio.example/data/x?style=host",
                "",
                host_style(place(
                    Some("https://minio.example"),
                    "data",
                    "x",
                    "us-east-1",
                )),
            ),
        ] {
            assert_eq!(S3Place::parse(url, region).unwrap(), want, "{url}");
        }
    }

    #[test]
    fn the_typed_host_of_a_provider_is_kept() {
        for (url, endpoint, bucket, region) in [
            (
                "https://photos.s3.dualstack.eu-west-1.amazonaws.com",
                "https://s3.dualstack.eu-west-1.amazonaws.com",
                "photos",
                "eu-west-1",
            ),
            (
                "https://s3-fips.us-gov-west-1.amazonaws.com/photos",
                "https://s3-fips.us-gov-west-1.amazonaws.com",
                "photos",
                "us-gov-west-1",
            ),
            (
                "https://bucket.vpce-1a-2b.s3.us-east-2.vpce.amazonaws.com/photos",
                "https://bucket.vpce-1a-2b.s3.us-east-2.vpce.amazonaws.com",
                "photos",
                "us-east-2",
            ),
            (
                "https://photos.bucket.vpce-1a-2b.s3.us-east-2.vpce.amazonaws.com",
                "https://bucket.vpce-1a-2b.s3.us-east-2.vpce.amazonaws.com",
                "photos",
                "us-east-2",
            ),
            (
                "https://photos.s3.cn-north-1.amazonaws.com.cn",
                "https://s3.cn-north-1.amazonaws.com.cn",
                "photos",
                "cn-north-1",
            ),
            (
                "https://photos.s3-accelerate.amazonaws.com",
                "https://s3-accelerate.amazonaws.com",
                "photos",
                "us-east-1",
            ),
            (
                "https://oss-cn-hangzhou.aliyuncs.com/photos",
                "https://oss-cn-hangzhou.aliyuncs.com",
                "photos",
                "us-east-1",
            ),
            (
                "https://photos.s3.oss-cn-hangzhou.aliyuncs.com",
                "https://s3.oss-cn-hangzhou.aliyuncs.com",
                "photos",
                "us-east-1",
            ),
            (
                "https://photos-125.cos.ap-guangzhou.myqcloud.com",
                "https://cos.ap-guangzhou.myqcloud.com",
                "photos-125",
                "us-east-1",
            ),
        ] {
            let want = host_style(place(Some(endpoint), bucket, "", region));
            assert_eq!(S3Place::parse(url, "").unwrap(), want, "{url}");
        }
        let address = S3Place::parse("https://oss-cn-hangzhou.aliyuncs.com/photos", "");
        let address = address.unwrap().address();
        assert_eq!(
            address.as_deref(),
            Some("https://photos.oss-cn-hangzhou.aliyuncs.com")
        );
        let china = S3Place::parse("photos", "cn-north-1").unwrap();
        assert!(china.is_amazon() && china.endpoint.unwrap().ends_with(".cn"));
    }

    #[test]
    fn a_typo_in_the_address_the_region_or_the_key_is_an_error() {
        for (bucket, region, key, expected) in [
            ("http://127.0.0.1/<bucket>", "", "k", "not a valid URL"),
            ("http://127.0.0.1/data\r", "", "k", "not a valid URL"),
            ("http://127.0.0.1:90000/data", "", "k", "not a valid URL"),
            ("http://127.0.0.1:PORT/data", "", "k", "not a valid URL"),
            ("http://127.0.0.1/b?style=host", "", "k", "not a valid URL"),
            ("http://[::1/data", "", "k", "not a valid URL"),
            ("http://127.0.0.1/data", "eu\n", "k", "not a region"),
            ("http://127.0.0.1/data", "", "k\r", "line break"),
        ] {
            let config = StorageConfig {
                bucket: bucket.to_owned(),
                region: region.to_owned(),
                access_key: key.to_owned(),
                ..StorageConfig::default()
            };
            let error = open(&config, &StoreOptions::default()).unwrap_err();
            assert!(error.to_string().contains(expected), "{bucket}: {error}");
        }
    }

    #[test]
    fn a_load_balancer_or_an_instance_of_amazon_is_an_ordinary_host() {
        for host in [
            "minio-12.eu-west-1.elb.amazonaws.com",
            "s3-12.elb.eu-west-1.amazonaws.com",
            "ec2-192-0-2-1.compute-1.amazonaws.com",
        ] {
            let endpoint = format!("http://{host}");
            let found = S3Place::parse(&format!("{endpoint}/data"), "eu-1").unwrap();
            assert_eq!(found, place(Some(&endpoint), "data", "", "eu-1"));
        }
    }

    #[test]
    fn what_names_no_bucket_is_refused_with_an_example() {
        for url in [
            "",
            "http://127.0.0.1:8333",
            "http://127.0.0.1:8333/",
            "ftp://x/y",
            "https:///b",
            "https://minio.example/my data/a",
            "https://ec2.us-east-1.amazonaws.com/b",
            "http://127.0.0.1/b?style=other",
        ] {
            let error = S3Place::parse(url, "").unwrap_err();
            assert!(
                error.to_string().contains("http://HOST:PORT/BUCKET"),
                "{url}: {error}"
            );
        }
    }
}
