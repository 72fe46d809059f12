//! The diagram of regions and replication links.
//!
//! It is a list of sources, each with links to its mirrors. The stylesheet draws the links to the
//! right, or downwards on a narrow screen, so the text never has to shrink.

use std::collections::{BTreeMap, BTreeSet};

use crate::assess::{Deployment, Level, Mirror, Region};
use crate::model::{Node, Reach, Slot};
use crate::text;

/// The buckets and proxy groups that a card lists.
const LISTED_MAX: usize = 3;

pub(super) struct Branch {
    pub(super) source: Card,
    pub(super) links: Vec<Link>,
}

pub(super) struct Link {
    pub(super) level: Level,
    /// The worst state of its mirrors.
    pub(super) state: String,
    pub(super) details: Vec<String>,
    pub(super) mirror: Card,
}

#[derive(Default)]
pub(super) struct Card {
    pub(super) name: String,
    /// `None` for a card that only refers to a cluster.
    pub(super) status: Option<(Level, &'static str)>,
    pub(super) summary: String,
    pub(super) nodes: Vec<Dot>,
    pub(super) buckets: Vec<String>,
    pub(super) proxy_groups: Vec<String>,
}

pub(super) struct Dot {
    pub(super) id: String,
    pub(super) class: &'static str,
    pub(super) role: String,
    pub(super) address: String,
}

pub(super) fn draw(all: &Deployment) -> Vec<Branch> {
    let mirrors = all.mirrors();
    let mut drawn = BTreeSet::new();
    let mut once = |region: &Region| match drawn.insert(region.index) {
        true => card(region),
        false => reference(&region.name, "Shown above"),
    };
    let mut branches = Vec::new();
    // Sources that mirror nothing come first, so that a chain is drawn from its start.
    let mut regions: Vec<&Region> = all.regions.iter().collect();
    let is_mirror = |region: &Region| mirrors.iter().any(|it| it.region.index == region.index);
    regions.sort_by_key(|it| is_mirror(it));
    for region in regions {
        let is_from_here = |it: &&Mirror| it.source.is_some_and(|it| it.index == region.index);
        let (own, unseen) = (
            by_region(mirrors.iter().filter(is_from_here)),
            unseen(all, region),
        );
        if own.is_empty() && unseen.is_empty() && is_mirror(region) {
            continue;
        }
        let source = once(region);
        let links = own.iter().map(|it| link(it, once(it[0].region)));
        let links = links.chain(unseen).collect();
        branches.push(Branch { source, links });
    }
    let mut foreign: BTreeMap<String, Vec<&Mirror>> = BTreeMap::new();
    for mirror in mirrors.iter().filter(|it| it.source.is_none()) {
        foreign
            .entry(mirror.source_name())
            .or_default()
            .push(mirror);
    }
    for (name, mirrors) in foreign {
        let targets = by_region(mirrors.into_iter());
        branches.push(Branch {
            source: reference(&name, "Not in your view"),
            links: targets
                .iter()
                .map(|it| link(it, once(it[0].region)))
                .collect(),
        });
    }
    branches
}

fn by_region<'a, 'b>(mirrors: impl Iterator<Item = &'b Mirror<'a>>) -> Vec<Vec<&'b Mirror<'a>>>
where
    'a: 'b,
{
    let mut groups: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for mirror in mirrors {
        groups.entry(mirror.region.index).or_default().push(mirror);
    }
    groups.into_values().collect()
}

fn link(mirrors: &[&Mirror], mirror: Card) -> Link {
    let (level, state) = mirrors
        .iter()
        .map(|it| it.state())
        .max()
        .unwrap_or_default();
    let mut details = vec![text::count(mirrors.len() as u64, "volume")];
    let lag = |it: &&Mirror| it.volume.lag().filter(|_| it.region.seen.is_live());
    let lags: Option<Vec<_>> = mirrors.iter().map(lag).collect();
    details.push(match lags.and_then(|it| it.into_iter().max()) {
        Some(lag) => format!("lag {}", text::span(lag)),
        None => "lag unknown".to_owned(),
    });
    let copies = mirrors.iter().flat_map(|it| &it.volume.replication);
    let pending: u64 = copies
        .flat_map(|it| &it.copies)
        .map(|it| it.backlog().1)
        .sum();
    if pending > 0 {
        details.push(format!("{} to copy", text::size(pending)));
    }
    Link {
        level,
        state: state.to_owned(),
        details,
        mirror,
    }
}

/// Links to the mirrors that only the source's slots tell of.
fn unseen(all: &Deployment, source: &Region) -> Vec<Link> {
    let mut clusters: BTreeMap<u32, Vec<&Slot>> = BTreeMap::new();
    let seen = all.regions.iter().filter_map(Region::contents);
    let seen: Vec<u32> = seen.map(|it| it.cluster_id).collect();
    for slot in source.volumes().iter().flat_map(|it| &it.slots) {
        if slot.cluster_id != 0 && !seen.contains(&slot.cluster_id) {
            clusters.entry(slot.cluster_id).or_default().push(slot);
        }
    }
    let each = clusters.into_values().map(|slots| {
        let silence = slots.iter().map(|it| it.silent_ms).max().unwrap_or(0);
        Link {
            level: Level::Unknown,
            state: "unknown".to_owned(),
            details: vec![
                text::count(slots.len() as u64, "volume"),
                format!("reported {} ago", text::millis(silence)),
            ],
            mirror: reference(&slots[0].name, "A mirror that is not in your view"),
        }
    });
    each.collect()
}

fn reference(name: &str, summary: &str) -> Card {
    Card {
        name: name.to_owned(),
        summary: summary.to_owned(),
        ..Card::default()
    }
}

fn card(region: &Region) -> Card {
    let is_down = |it: &Node| it.error.is_some() || it.fatal.is_some();
    let status = match region.seen.reach {
        Reach::Unreachable(_) => (Level::Critical, "unreachable"),
        Reach::NoLeader(_) => (Level::Critical, "not serving"),
        _ if !region.seen.is_live() => (Level::Unknown, "slow"),
        _ if region.seen.nodes.iter().any(is_down) => (Level::Warning, "degraded"),
        _ => (Level::Ok, "up"),
    };
    let nodes = region.seen.nodes.iter().map(|node| {
        let (class, role) = match &node.error {
            Some(_) => ("down", "no response"),
            None if node.fatal.is_some() => ("down", "stopped"),
            None if node.is_leader => ("leader", "leader"),
            None => ("follower", node.role.as_str()),
        };
        Dot {
            id: node.id.map_or_else(|| "?".to_owned(), |id| id.to_string()),
            class,
            role: role.to_owned(),
            address: node.address.clone(),
        }
    });
    let (volumes, scope) = (region.volumes(), region.scope());
    let written = volumes.iter().filter(|it| it.mirror_of.is_none()).count();
    let mut summary = Vec::new();
    for (count, noun) in [
        (written, "writable volume"),
        (volumes.len() - written, "read-only volume"),
    ] {
        summary.extend((count > 0).then(|| text::count(count as u64, noun)));
    }
    if region.contents().is_some() && !scope.directory {
        summary.push(text::count(region.clients().len() as u64, "client"));
    }
    summary.extend(region.staleness());
    let buckets =
        volumes.iter().map(
            |it| match it.follows().is_some() && it.second_bucket.is_none() {
                true => format!("{} (the source's)", it.bucket),
                false => it.bucket.clone(),
            },
        );
    let groups = region
        .contents()
        .into_iter()
        .flat_map(|it| &it.proxy_groups);
    let groups =
        groups.map(|it| format!("{} ({})", it.name, text::count(it.members as u64, "member")));
    let mut groups: BTreeSet<String> = groups.collect();
    if !scope.proxy_groups {
        // The token may not list them, but clients say which ones they use.
        let used = region.clients().iter().flat_map(|it| &it.status.proxies);
        groups.extend(
            used.filter(|it| !it.group.is_empty())
                .map(|it| text::name(&it.group)),
        );
    }
    Card {
        name: region.name.clone(),
        status: Some(status),
        summary: summary.join(" · "),
        nodes: nodes.collect(),
        buckets: abridge(buckets.collect()),
        proxy_groups: abridge(groups),
    }
}

fn abridge(all: BTreeSet<String>) -> Vec<String> {
    let more = all.len().saturating_sub(LISTED_MAX);
    let more = (more > 0).then(|| format!("and {more} more"));
    all.into_iter().take(LISTED_MAX).chain(more).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{deployment, mirror, volume};

    #[test]
    fn regions_that_mirror_each_other_are_each_drawn_in_full_once() {
        let mut back = mirror("logs", "cut-off", 9000);
        back.mirror_of.as_mut().unwrap().source = "helio://r2:7870".to_owned();
        let all = deployment(vec![
            vec![volume("photos"), back],
            vec![volume("logs"), mirror("photos", "following", 100)],
        ]);
        let drawn: Vec<_> = (draw(&all).iter())
            .map(|it| {
                let (from, link) = (&it.source, &it.links[0]);
                let is_full = from.status.is_some() && link.mirror.status.is_some();
                format!(
                    "{} {} {} {is_full}",
                    from.name, link.state, link.mirror.name
                )
            })
            .collect();
        assert_eq!(drawn, ["r1 following r2 true", "r2 partitioned r1 false"]);
    }
}
