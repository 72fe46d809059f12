//! The address that `--listen` names.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;

use meta_client::url::{PORT_DEFAULT, parse_peer};
use serde::Deserialize;

use crate::show::failure::{Failure, Outcome, While};

/// `HOST`, `HOST:PORT` or `:PORT`, where a missing port is `PORT`. A name is resolved only when the
/// service starts, because DNS may be down while it is set up or while the host boots.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
#[serde(try_from = "String")]
pub(crate) enum Listen<const PORT: u16 = PORT_DEFAULT> {
    Address(SocketAddr),
    Name(String, u16),
}

impl<const PORT: u16> FromStr for Listen<PORT> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || "write HOST, HOST:PORT, [IPV6-ADDRESS]:PORT or :PORT".to_owned();
        if let Ok(address) = text.parse() {
            return Ok(Self::Address(address));
        }
        let bracketed = text.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        if let Ok(ip) = bracketed.unwrap_or(text).parse::<IpAddr>() {
            return Ok(Self::Address((ip, PORT).into()));
        }
        let (host, port) = match text.split_once(':') {
            Some(("", port)) => {
                let port: u16 = port.parse().map_err(|_| invalid())?;
                return Ok(Self::Address((Ipv4Addr::UNSPECIFIED, port).into()));
            }
            Some((host, port)) => (host, port.parse().map_err(|_| invalid())?),
            None => (text, PORT),
        };
        // The resolver would take a bare port, or a mistyped address, for an address in an old notation.
        let is_numeric = host.bytes().all(|it| it.is_ascii_digit() || it == b'.');
        if is_numeric || parse_peer(host).is_err() {
            return Err(invalid());
        }
        Ok(Self::Name(host.to_owned(), port))
    }
}

impl<const PORT: u16> TryFrom<String> for Listen<PORT> {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl<const PORT: u16> fmt::Display for Listen<PORT> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl<const PORT: u16> Listen<PORT> {
    pub(crate) fn port(&self) -> u16 {
        match self {
            Self::Address(address) => address.port(),
            Self::Name(_, port) => *port,
        }
    }

    /// The same, with `port` instead of 0.
    pub(crate) fn or_port(self, port: u16) -> Listen {
        let port = if self.port() == 0 { port } else { self.port() };
        match self {
            Self::Address(mut address) => {
                address.set_port(port);
                Listen::Address(address)
            }
            Self::Name(name, _) => Listen::Name(name, port),
        }
    }

    /// All of its addresses.
    pub(crate) fn addresses(&self) -> Outcome<Vec<SocketAddr>> {
        match self {
            Self::Address(address) => Ok(vec![*address]),
            Self::Name(name, port) => {
                let found = (name.as_str(), *port).to_socket_addrs();
                Ok(found.while_(format_args!("resolve {name}"))?.collect())
            }
        }
    }

    /// The address to bind. Of a name's addresses, it is the one that most other hosts can reach.
    pub(crate) fn resolve(&self) -> Outcome<SocketAddr> {
        let addresses = self.addresses()?.into_iter();
        let best = addresses.min_by_key(|it| (it.ip().is_loopback(), it.is_ipv6()));
        let best = best.ok_or_else(|| Failure::new(format!("{self} has no address")))?;
        // Debian's /etc/hosts gives the host's own name a loopback address.
        if matches!(self, Self::Name(name, _) if name != "localhost") && best.ip().is_loopback() {
            tracing::warn!(
                "{self} resolves to {best}, which other hosts cannot reach; listen on an address instead"
            );
        }
        Ok(best)
    }

    /// `NAME:PORT`, if it has a name and a fixed port.
    pub(crate) fn by_name(&self) -> Option<String> {
        matches!(self, Self::Name(_, 1..)).then(|| self.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_or_the_port_may_be_missing() {
        for (typed, meant) in [
            ("10.0.0.1:1", "10.0.0.1:1"),
            ("10.0.0.1", "10.0.0.1:7870"),
            (":80", "0.0.0.0:80"),
            ("::1", "[::1]:7870"),
            ("[::]", "[::]:7870"),
            ("[fd00::1]:2", "[fd00::1]:2"),
            ("a.example", "a.example:7870"),
            ("a.example:0", "a.example:0"),
        ] {
            assert_eq!(typed.parse::<Listen>().unwrap().to_string(), meant);
        }
        for typed in [
            "", ":", "7870", "10.0.0", "a:b", "a:65536", "a b", "http://a", "[a]:1",
        ] {
            assert!(typed.parse::<Listen>().is_err(), "{typed}");
        }
    }
}
