//! `helio://host1:port,host2:port[/NAME]`: which cluster, and which of its volumes. Several such, with commas between: the clusters
//! of regions that may all write the volume, one at a time.

use std::fmt;
use std::str::FromStr;

use heliofs_proto::input::HOST_BYTES_MAX;

/// Where a metadata node listens unless told otherwise.
pub const PORT_DEFAULT: u16 = 7870;

const SCHEME: &str = "helio://";

/// What begins the next cluster of a list.
const NEXT: &str = ",helio://";

/// A parsed META-URL: at least one peer as `host:port`, and perhaps a volume's name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MetaUrl {
    /// `host:port`, in the order given, none twice. IPv6 addresses keep their brackets.
    pub peers: Vec<String>,
    /// The part after the slash.
    pub volume: Option<String>,
}

/// A META-URL that can't be used; every message says what to write instead.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// It doesn't begin with `helio://`.
    #[error("`{0}` is not a metadata URL; write helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]")]
    Scheme(String),
    /// Nothing between `//` and `/`, or between two commas.
    #[error("`{0}` is missing a host; write helio://HOST[:PORT][,HOST[:PORT]…]")]
    NoHost(String),
    /// A port is not a number from 1 to 65535.
    #[error("`{port}` is not a port in `{peer}`; write a number from 1 to 65535")]
    Port {
        /// What stood after the colon.
        port: String,
        /// The peer as given.
        peer: String,
    },
    /// A host with characters that no host name or address has.
    #[error(
        "`{0:.80}` is not a host name or address (at most {HOST_BYTES_MAX} characters); IPv6 addresses are written in brackets: [::1]:7870"
    )]
    Host(String),
    /// The same peer twice.
    #[error("`{0}` is listed twice")]
    Twice(String),
    /// A list where one cluster is needed.
    #[error(
        "`{0}` lists several clusters, but only one is allowed here: write \
         helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]"
    )]
    Several(String),
    /// More than one path component, or characters that no volume's name has.
    #[error(
        "`{0}` is not a volume's name; exactly one name follows the hosts: helio://HOST/VOLUME"
    )]
    Volume(String),
}

impl MetaUrl {
    /// The volume's name, or an error that says how to give one.
    pub fn require_volume(&self) -> Result<&str, UrlError> {
        self.volume
            .as_deref()
            .ok_or_else(|| UrlError::Volume(String::new()))
    }
}

impl FromStr for MetaUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        if text.contains(NEXT) {
            return Err(UrlError::Several(text.to_owned()));
        }
        // Windows' editors begin a file with a byte-order mark, and mount(8) takes it for a part of the first line of fstab.
        let rest = text
            .trim_start_matches('\u{feff}')
            .strip_prefix(SCHEME)
            .ok_or_else(|| UrlError::Scheme(text.to_owned()))?;
        let (hosts, volume) = match rest.split_once('/') {
            Some((hosts, path)) => (hosts, parse_volume(path)?),
            None => (rest, None),
        };
        let mut peers = Vec::new();
        for host in hosts.split(',') {
            if host.is_empty() {
                return Err(UrlError::NoHost(text.to_owned()));
            }
            let peer = parse_peer(host)?;
            if peers.contains(&peer) {
                return Err(UrlError::Twice(peer));
            }
            peers.push(peer);
        }
        Ok(Self { peers, volume })
    }
}

impl fmt::Display for MetaUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}", self.peers.join(","))?;
        match &self.volume {
            Some(volume) => write!(f, "/{volume}"),
            None => Ok(()),
        }
    }
}

/// The clusters of a list, in its order; at least one.
///
/// Errors: as [`MetaUrl`]'s; `Twice` for a peer that two clusters have.
pub fn parse_list(text: &str) -> Result<Vec<MetaUrl>, UrlError> {
    let mut urls: Vec<MetaUrl> = Vec::new();
    for (at, part) in text.split(NEXT).enumerate() {
        let url: MetaUrl = match at {
            0 => part.parse()?,
            _ => format!("{SCHEME}{part}").parse()?,
        };
        let known = |peer: &&String| urls.iter().any(|other| other.peers.contains(peer));
        if let Some(peer) = url.peers.iter().find(known) {
            return Err(UrlError::Twice(peer.clone()));
        }
        urls.push(url);
    }
    Ok(urls)
}

/// The list that [`parse_list`] reads.
pub fn show_list(urls: &[MetaUrl]) -> String {
    let urls: Vec<String> = urls.iter().map(MetaUrl::to_string).collect();
    urls.join(",")
}

/// One trailing slash is forgiven: completion and copying leave it behind.
fn parse_volume(path: &str) -> Result<Option<String>, UrlError> {
    let name = path.strip_suffix('/').unwrap_or(path);
    if name.is_empty() {
        return Ok(None);
    }
    let plain = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.chars().all(plain) {
        Ok(Some(name.to_owned()))
    } else {
        Err(UrlError::Volume(name.to_owned()))
    }
}

/// `host`, `host:port`, `[v6]` or `[v6]:port` to `host:port`. Also for addresses given outside of a URL.
pub fn parse_peer(peer: &str) -> Result<String, UrlError> {
    let bad_host = || UrlError::Host(peer.to_owned());
    let (host, port) = if let Some(rest) = peer.strip_prefix('[') {
        let (address, after) = rest.split_once(']').ok_or_else(bad_host)?;
        address
            .parse::<std::net::Ipv6Addr>()
            .map_err(|_| bad_host())?;
        let port = match after {
            "" => None,
            _ => Some(after.strip_prefix(':').ok_or_else(bad_host)?),
        };
        (format!("[{address}]"), port)
    } else {
        let (host, port) = match peer.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (peer, None),
        };
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        if port.is_some_and(|port| port.contains(':')) || !host.chars().all(plain) {
            return Err(bad_host());
        }
        (host.to_owned(), port)
    };
    if host.len() > HOST_BYTES_MAX {
        return Err(bad_host());
    }
    if host.is_empty() {
        return Err(UrlError::NoHost(peer.to_owned()));
    }
    let port = match port {
        None => PORT_DEFAULT,
        Some(port) => match port.parse() {
            Ok(number) if number != 0 => number,
            _ => {
                return Err(UrlError::Port {
                    port: port.to_owned(),
                    peer: peer.to_owned(),
                });
            }
        },
    };
    Ok(format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<MetaUrl, UrlError> {
        text.parse()
    }

    #[test]
    fn hosts_get_the_default_port_and_the_name_is_optional() {
        let url = parse("helio://a,b:9000,[::1],[fe80::2]:1/photos").unwrap();
        assert_eq!(url.peers, ["a:7870", "b:9000", "[::1]:7870", "[fe80::2]:1"]);
        assert_eq!(url.volume.as_deref(), Some("photos"));
        assert_eq!(parse("helio://a").unwrap().volume, None);
        assert_eq!(parse("helio://a/").unwrap().volume, None);
        assert_eq!(parse(&url.to_string()).unwrap(), url);
        assert_eq!(parse(&format!("\u{feff}{url}")).unwrap(), url);
    }

    #[test]
    fn a_comma_before_the_scheme_begins_the_next_cluster() {
        let text = "helio://a:7870,b:9000/photos,helio://[::1]:7870,c:7870/pictures,helio://d:1";
        let urls = parse_list(text).unwrap();
        let volumes: Vec<_> = urls.iter().map(|url| url.volume.as_deref()).collect();
        assert_eq!(volumes, [Some("photos"), Some("pictures"), None]);
        assert_eq!(urls[1].peers, ["[::1]:7870", "c:7870"]);
        assert_eq!(show_list(&urls), text);
        assert_eq!(parse_list("helio://a/").unwrap().len(), 1);
        assert!(matches!(parse(text), Err(UrlError::Several(_))));
        let twice = parse_list("helio://a/x,helio://b,a/x");
        assert_eq!(twice, Err(UrlError::Twice("a:7870".into())));
        assert!(parse_list("helio://a/x,helio://").is_err());
    }

    #[test]
    fn what_cannot_be_used_is_named() {
        assert!(matches!(parse("redis://a"), Err(UrlError::Scheme(_))));
        assert!(matches!(parse("helio://"), Err(UrlError::NoHost(_))));
        assert!(matches!(parse("helio://a,,b"), Err(UrlError::NoHost(_))));
        assert!(matches!(parse("helio:///x"), Err(UrlError::NoHost(_))));
        assert!(matches!(parse("helio://:7/x"), Err(UrlError::NoHost(_))));
        assert!(matches!(parse("helio://a:0"), Err(UrlError::Port { .. })));
        assert!(matches!(
            parse("helio://a:70000"),
            Err(UrlError::Port { .. })
        ));
        assert!(matches!(parse("helio://a:x"), Err(UrlError::Port { .. })));
        assert!(matches!(parse("helio://::1"), Err(UrlError::Host(_))));
        assert!(matches!(parse("helio://[zz]:1"), Err(UrlError::Host(_))));
        assert!(matches!(parse("helio://a b"), Err(UrlError::Host(_))));
        assert_eq!(
            parse("helio://a,a:7870"),
            Err(UrlError::Twice("a:7870".into()))
        );
        assert!(matches!(parse("helio://a/b/c"), Err(UrlError::Volume(_))));
    }
}
