//! Which bucket a request names, by its host or by its path.

use axum::http::{HeaderMap, Uri};
use s3s::host::{S3Host, SingleDomain, VirtualHost};
use s3s::validation::NameValidation;
use s3s::{S3Result, s3_error};

use crate::objects::name::{is_name, unescape};

/// The domains under which a host name begins with a bucket. Every other host is path-style.
#[derive(Clone)]
pub(super) struct Hosts(Vec<String>);

/// A port can differ behind a load balancer, and a final dot changes nothing.
fn host_name(host: &str) -> &str {
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    name.strip_suffix('.').unwrap_or(name)
}

impl Hosts {
    /// Errors: one of them is not a domain.
    pub(super) fn new(domains: &[String]) -> Result<Self, String> {
        let name = |domain: &String| match SingleDomain::new(domain) {
            Ok(_) => Ok(host_name(domain).to_ascii_lowercase()),
            Err(_) => Err(format!("{domain:?} is not a domain such as s3.example.com")),
        };
        let mut names: Vec<String> = domains.iter().map(name).collect::<Result<_, _>>()?;
        // Of nested domains, the longest decides.
        names.sort_by_key(|name| std::cmp::Reverse(name.len()));
        Ok(Self(names))
    }

    fn bucket(&self, host: &str) -> Option<String> {
        let host = host_name(host).to_ascii_lowercase();
        let front = self.0.iter().find_map(|domain| {
            let front = host.strip_suffix(domain)?;
            (front.is_empty() || front.ends_with('.')).then_some(front)
        });
        Some(front?.strip_suffix('.')?.to_owned())
    }

    /// The bucket and key of a request. Both may be empty.
    pub(super) fn locate(&self, uri: &Uri, headers: &HeaderMap) -> S3Result<(String, String)> {
        let path = uri.path().strip_prefix('/').and_then(unescape);
        let path = path.ok_or_else(|| s3_error!(InvalidURI))?;
        let host = headers.get("host").and_then(|host| host.to_str().ok());
        if let Some(bucket) = host.and_then(|host| self.bucket(host)) {
            return Ok((bucket, path));
        }
        let (bucket, key) = path.split_once('/').unwrap_or((&path, ""));
        Ok((bucket.to_owned(), key.to_owned()))
    }
}

impl S3Host for Hosts {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(match self.bucket(host) {
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket),
            None => VirtualHost::new(host),
        })
    }
}

/// Any directory that is not hidden can be named. Only new buckets must follow the rules of S3.
pub(super) struct Directories;

impl NameValidation for Directories {
    fn validate_bucket_name(&self, name: &str) -> bool {
        is_name(name) && !name.starts_with('.')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_in_front_of_a_domain_is_a_bucket() {
        let hosts = Hosts::new(&["gw.test:9000".to_owned(), "eu.GW.test".to_owned()]).unwrap();
        for (host, bucket) in [
            ("photos.gw.test", Some("photos")),
            ("my.photos.Gw.Test.:81", Some("my.photos")),
            ("photos.eu.gw.test:9000", Some("photos")),
            ("eu.gw.test", None),
            ("gw.test:81", None),
            ("othergw.test", None),
            ("[::1]:9000", None),
        ] {
            assert_eq!(hosts.bucket(host).as_deref(), bucket, "{host}");
        }
        assert!(Hosts::new(&["http://gw.test".to_owned()]).is_err());
    }
}
