//! Which member has which range: weighted rendezvous hashing. Mounts that know the same members agree without a word, and a member
//! more or less moves only what it takes or leaves.

use std::str::FromStr;

use heliofs_proto::ids::SegmentId;
use meta_client::url::parse_peer;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A member of a group as it is typed: `HOST:PORT`, or `HOST:PORT=WEIGHT` for one that takes more or less than the others.
#[derive(Clone, PartialEq, Debug)]
pub struct MemberName {
    /// `host:port`.
    pub address: String,
    /// Its share beside those of the others; above 0.
    pub weight: f64,
}

impl MemberName {
    /// Parses a member that is to be stored in a group, and rejects an address that no client could
    /// connect to. [`FromStr`] accepts those, because an upgrade parses a running mount's options again.
    pub fn parse_strict(text: &str) -> Result<Self, String> {
        let member: Self = text.parse()?;
        parse_peer(&member.address).map_err(|error| error.to_string())?;
        Ok(member)
    }
}

impl FromStr for MemberName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (address, weight) = text.split_once('=').unwrap_or((text, "1"));
        let port = address.rsplit_once(':').map(|(host, port)| {
            let plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte);
            (!host.is_empty() && host.bytes().all(plain)) && port.parse::<u16>().is_ok()
        });
        if port != Some(true) {
            return Err(format!("`{address}` is not in the form HOST:PORT"));
        }
        match weight.parse::<f64>() {
            Ok(weight) if weight > 0.0 && weight.is_finite() => Ok(Self {
                address: address.to_owned(),
                weight,
            }),
            _ => Err(format!(
                "the weight `{weight}` must be a number greater than 0"
            )),
        }
    }
}

impl std::fmt::Display for MemberName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.weight == 1.0 {
            true => f.write_str(&self.address),
            false => write!(f, "{}={}", self.address, self.weight),
        }
    }
}

/// How much a member wants a range; the greatest score has it.
fn score(member: &MemberName, segment: SegmentId, range: u32) -> f64 {
    let mut key = [0; 12];
    key[..8].copy_from_slice(&segment.0.to_le_bytes());
    key[8..].copy_from_slice(&range.to_le_bytes());
    let seed = xxh3_64_with_seed(member.address.as_bytes(), 0);
    // 53 bits are what a float holds; a half more, so that it is never 0 or 1.
    let hash = ((xxh3_64_with_seed(&key, seed) >> 11) as f64 + 0.5) / (1u64 << 53) as f64;
    -member.weight / hash.ln()
}

/// The place in `members` of the one that has a range; of those that `admits` lets through.
pub fn owner<'a>(
    members: impl IntoIterator<Item = &'a MemberName>,
    segment: SegmentId,
    range: u32,
    admits: impl Fn(usize) -> bool,
) -> Option<usize> {
    let members = members.into_iter().enumerate();
    members
        .filter(|(at, _)| admits(*at))
        .map(|(at, member)| (at, score(member, segment, range)))
        .max_by(|one, other| one.1.total_cmp(&other.1))
        .map(|(at, _)| at)
}

/// Places in `members`, in the order in which they would have a segment's first range.
pub fn ranking<'a>(
    members: impl IntoIterator<Item = &'a MemberName>,
    segment: SegmentId,
) -> Vec<usize> {
    let scores = members.into_iter().map(|member| score(member, segment, 0));
    let mut scores: Vec<(usize, f64)> = scores.enumerate().collect();
    scores.sort_by(|one, other| other.1.total_cmp(&one.1));
    scores.into_iter().map(|(at, _)| at).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGES: u64 = 5_000;

    fn members(count: usize) -> Vec<MemberName> {
        (0..count)
            .map(|n| format!("10.0.0.{n}:7880").parse().unwrap())
            .collect()
    }

    fn owners(members: &[MemberName]) -> Vec<&str> {
        (0..RANGES)
            .map(|n| {
                let at = owner(members, SegmentId(n / 2), (n % 2) as u32, |_| true);
                members[at.unwrap()].address.as_str()
            })
            .collect()
    }

    #[test]
    fn a_member_more_or_less_moves_its_own_share_only() {
        for count in 2..=10 {
            let all = members(count);
            for gone in 0..count {
                let mut left = all.clone();
                let gone = left.remove(gone);
                let (before, after) = (owners(&all), owners(&left));
                let moved = before.iter().zip(&after).filter(|(a, b)| a != b);
                let share = moved.clone().count() as f64 / RANGES as f64;
                assert!(share <= 1.0 / count as f64 + 0.05, "{count}: {share}");
                assert!(moved.into_iter().all(|(had, _)| *had == gone.address));
            }
        }
    }

    #[test]
    fn shares_are_as_the_weights() {
        let mut members = members(3);
        members[1].weight = 2.0;
        let owners = owners(&members);
        for member in &members {
            let own = owners.iter().filter(|owner| **owner == member.address);
            let share = own.count() as f64 / RANGES as f64;
            assert!((share - member.weight / 4.0).abs() < 0.03, "{share}");
        }
    }

    #[test]
    fn only_strict_parsing_rejects_an_ipv6_address_without_brackets() {
        assert!(MemberName::parse_strict("[fd00::1]:7880=2").is_ok());
        for text in ["fd00::1", "::1:7880", "[::1:7880"] {
            assert!(text.parse::<MemberName>().is_ok(), "{text}");
            let error = MemberName::parse_strict(text).unwrap_err();
            assert!(error.contains("in brackets"), "{error}");
        }
    }

    #[test]
    fn names_are_read_as_they_are_shown() {
        for text in ["edge-1:7880", "[::1]:7880", "10.0.0.1:80=2.5"] {
            assert_eq!(text.parse::<MemberName>().unwrap().to_string(), text);
        }
        for wrong in [
            "edge-1",
            ":7880",
            "a:b",
            "a:1=0",
            "a:1=x",
            "http://a:1",
            "a/b:1",
            "u@a:1",
        ] {
            assert!(wrong.parse::<MemberName>().is_err(), "{wrong}");
        }
    }
}
