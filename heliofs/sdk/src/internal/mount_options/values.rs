//! Parses the values of mount options. An error says what is wrong, but not with which option.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use heliofs_cache::MemberName;
use heliofs_proto::inline::COMMAND_BYTES_MAX;

use crate::internal::{
    CONNECTIONS, FLUSH_AGE_MAX, IO_TIMEOUT_MIN, SEGMENT_BYTES, VolumePath, units,
};
use crate::{AtimePolicy, MirrorRead, Proxies};

pub(super) fn boolean(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("expected true or false, or no value".to_owned()),
    }
}

pub(super) fn text(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

pub(super) fn count(text: &str) -> Result<usize, String> {
    text.parse().map_err(|_| "not a number".to_owned())
}

pub(super) fn address(text: &str) -> Result<SocketAddr, String> {
    text.parse()
        .map_err(|_| "not an address such as 127.0.0.1:9567".to_owned())
}

pub(super) fn atime(text: &str) -> Result<AtimePolicy, String> {
    match text {
        "noatime" => Ok(AtimePolicy::Off),
        "relatime" => Ok(AtimePolicy::Relative),
        "strictatime" => Ok(AtimePolicy::Strict),
        _ => Err("expected noatime, relatime or strictatime".to_owned()),
    }
}

pub(super) fn mirror_read(text: &str) -> Result<MirrorRead, String> {
    match text {
        "latest" => Ok(MirrorRead::Latest),
        "complete" => Ok(MirrorRead::Complete),
        _ => Err("expected latest or complete".to_owned()),
    }
}

pub(super) fn add_proxy(proxies: &mut Proxies, text: &str) -> Result<(), String> {
    let member = text.parse::<MemberName>()?.to_string();
    match proxies {
        Proxies::Members(members) => members.push(member),
        _ => *proxies = Proxies::Members(vec![member]),
    }
    Ok(())
}

/// The path with one leading slash and without empty or `.` components.
pub(super) fn subdir(text: &str) -> Result<PathBuf, String> {
    // An unset shell variable must not expose the whole volume.
    if text.is_empty() {
        return Err("the path is empty; / is the whole volume".to_owned());
    }
    let path = VolumePath::parse(text).map_err(|error| error.message().to_owned())?;
    Ok(path.absolute())
}

pub(super) fn connections(text: &str) -> Result<usize, String> {
    let count = text.parse().ok().filter(|n| CONNECTIONS.contains(n));
    let (least, most) = CONNECTIONS.into_inner();
    count.ok_or_else(|| format!("expected a number from {least} to {most}"))
}

pub(super) fn segment_size(text: &str) -> Result<u64, String> {
    let bytes = Some(units::parse_large_size(text)?).filter(|it| SEGMENT_BYTES.contains(it));
    bytes.ok_or_else(|| "expected a size from 64K to 64M".to_owned())
}

pub(super) fn inline_max(text: &str) -> Result<u64, String> {
    let bytes = Some(units::parse_size(text)?).filter(|it| *it <= COMMAND_BYTES_MAX as u64);
    bytes.ok_or_else(|| "expected a size from 0 to 256K".to_owned())
}

pub(super) fn io_timeout(text: &str) -> Result<Duration, String> {
    let timeout = units::parse_duration(text)?;
    if timeout < IO_TIMEOUT_MIN {
        return Err("less than 1s: a slow bucket would be mistaken for an outage".to_owned());
    }
    Ok(timeout)
}

pub(super) fn flush_age(text: &str) -> Result<Duration, String> {
    let age = units::parse_duration(text)?;
    if age > FLUSH_AGE_MAX {
        return Err("more than 60s: too much unflushed data would be lost in a crash".to_owned());
    }
    Ok(age)
}

/// Longest upload delay: other regions and a lost disk should not wait longer.
const UPLOAD_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

pub(super) fn upload_delay(text: &str) -> Result<Duration, String> {
    let delay = units::parse_duration(text)?;
    if delay > UPLOAD_DELAY_MAX {
        return Err(
            "more than 24h: the data would exist only on this machine's disk for too long"
                .to_owned(),
        );
    }
    Ok(delay)
}

/// Longest recall wait: those who wait may be many.
const RECALL_WAIT_MAX: Duration = Duration::from_secs(3600);

pub(super) fn recall_wait(text: &str) -> Result<Duration, String> {
    let wait = units::parse_duration(text)?;
    if wait > RECALL_WAIT_MAX {
        return Err(
            "more than 1h: other clients would wait for a bucket that may not come back".to_owned(),
        );
    }
    Ok(wait)
}

/// A part of a whole.
pub(super) fn ratio(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(ratio),
        _ => Err("expected a number from 0.0 to 1.0".to_owned()),
    }
}
