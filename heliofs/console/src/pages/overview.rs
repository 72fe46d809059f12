//! The overview: three answers, the problems, the possible losses, the diagram and the charts.

use std::cmp::Reverse;

use askama::Template;
use heliofs_admin::health::Health;

use super::charts::Charts;
use super::diagram::{self, Branch};
use super::{Cell, Frame, Section, Table};
use crate::assess::exposure::{self, DataLoss, Exposure};
use crate::assess::problems::{Problem, ProblemExt, merge_outages};
use crate::assess::{Deployment, Level, Region, RegionExt};
use crate::model::Volume;
use crate::text;

/// More problems of one kind than this are folded, except for the first.
const UNFOLDED_MAX: usize = 3;
const FOLDED_MAX: usize = 100;

/// The volumes that a region's table of losses lists.
const LOSSES_MAX: usize = 5;

#[derive(Template)]
#[template(path = "overview.html")]
pub(crate) struct Overview {
    frame: Frame,
    answers: [Answer; 3],
    groups: Vec<Group>,
    losses: Vec<Section>,
    diagram: Vec<Branch>,
    charts: Option<Charts>,
}

/// One of the three questions, and its answer.
struct Answer {
    question: &'static str,
    level: Level,
    headline: String,
    detail: String,
    href: &'static str,
}

/// Problems of the same kind and level.
struct Group {
    shown: Vec<Problem>,
    folded: Vec<Problem>,
    /// The label of the fold.
    more: String,
}

type Exposed<'a> = (&'a Region, &'a Volume, Exposure);

pub(crate) fn page(all: &Deployment) -> Overview {
    let mut assessed = Health::of(all);
    assessed.problems = merge_outages(assessed.problems);
    let exposed = all
        .volumes()
        .filter_map(|(region, volume)| Some((region, volume, exposure::of(all, region, volume)?)));
    let mut exposed: Vec<Exposed> = exposed.collect();
    // Among equally severe ones, a loss that no lag bounds comes first.
    exposed.sort_by_key(|it| {
        Reverse((
            it.2.level,
            it.2.lag.is_none(),
            it.2.lag.map(|it| it.as_secs() / 10),
        ))
    });
    let mut answers = [
        health(all, &assessed),
        replication(all),
        failover(all, &exposed),
    ];
    let silent = all.regions.iter().filter(|it| it.contents().is_none());
    let missing = silent.count() + all.hidden.len();
    for answer in answers[1..].iter_mut().filter(|_| missing > 0) {
        answer.level = answer.level.max(Level::Unknown);
        answer.detail += &format!(
            ". This leaves out {}",
            text::count(missing as u64, "region")
        );
    }
    let losses = all
        .regions
        .iter()
        .filter_map(|it| losses(all, it, &exposed));
    Overview {
        frame: Frame::new(
            all,
            "Overview",
            format!("Overview: {}", answers[0].headline),
        ),
        answers,
        groups: group(assessed.problems),
        losses: losses.collect(),
        diagram: diagram::draw(all),
        charts: Charts::of(all, |_, _| true),
    }
}

fn health(all: &Deployment, assessed: &Health) -> Answer {
    let problems = &assessed.problems;
    let count = |level| problems.iter().filter(|it| it.level == level).count() as u64;
    let (critical, warnings) = (count(Level::Critical), count(Level::Warning));
    let sees_all = |it: &Region| it.seen.is_live() && it.scope().mirrors && it.scope().slots;
    let is_partial = !all.hidden.is_empty() || !all.regions.iter().all(sees_all);
    let (level, headline) = match (critical, warnings) {
        (0, 0) if !assessed.healthy => (Level::Unknown, "Unknown".to_owned()),
        (0, 0) if is_partial => (Level::Unknown, "No problem in your view".to_owned()),
        (0, 0) => (Level::Ok, "Healthy".to_owned()),
        (0, _) => (Level::Warning, text::count(warnings, "warning")),
        (_, 0) => (Level::Critical, text::count(critical, "critical problem")),
        _ => (
            Level::Critical,
            format!("{critical} critical, {}", text::count(warnings, "warning")),
        ),
    };
    let nodes = || all.regions.iter().flat_map(|it| it.seen.nodes.iter());
    let responding = nodes().filter(|it| it.error.is_none()).count();
    let mut detail = format!(
        "{responding} of {} in {} responding",
        text::count(nodes().count() as u64, "node"),
        text::count(all.regions.len() as u64, "region")
    );
    if let Some(sentence) = assessed.not_checked {
        detail += &format!(". {sentence}");
    }
    Answer {
        question: "Is it healthy?",
        level,
        headline,
        detail,
        href: "#problems",
    }
}

fn replication(all: &Deployment) -> Answer {
    let mirrors = all.mirrors();
    let live = mirrors.iter().filter(|it| it.region.seen.is_live());
    let lags: Vec<_> = live.filter_map(|it| it.volume.lag()).collect();
    let following = mirrors
        .iter()
        .filter(|it| it.state().0 == Level::Ok)
        .count();
    let level = mirrors.iter().map(|it| it.state().0).max();
    let mut detail = format!(
        "{following} of {} following",
        text::count(mirrors.len() as u64, "mirror")
    );
    let has_slots = all.volumes().any(|(_, it)| !it.slots.is_empty());
    let sees_all = all.hidden.is_empty() && all.regions.iter().all(|it| it.scope().slots);
    let (level, headline) = match (level, lags.iter().max()) {
        (None, _) if sees_all && !has_slots => {
            detail = "No volume has a copy in another region".to_owned();
            (Level::Notice, "No mirrors".to_owned())
        }
        (None, _) => {
            detail = "No mirror is in your view".to_owned();
            (Level::Unknown, "Unknown".to_owned())
        }
        (Some(level), Some(lag)) if lags.len() == mirrors.len() => {
            (level, format!("At most {}", text::span(*lag)))
        }
        (Some(level), _) => {
            let unknown = text::count((mirrors.len() - lags.len()) as u64, "mirror");
            (level.max(Level::Unknown), format!("Unknown for {unknown}"))
        }
    };
    Answer {
        question: "How far behind are the mirrors?",
        level,
        headline,
        detail,
        href: "/mirrors",
    }
}

fn failover(all: &Deployment, exposed: &[Exposed]) -> Answer {
    let ready = exposed.iter().filter(|it| it.2.can_fail_over).count();
    let (level, headline, detail) = match exposed.first() {
        None if all
            .regions
            .iter()
            .all(|it| it.seen.is_live() && it.volumes().is_empty()) =>
        {
            (
                Level::Notice,
                "Nothing".to_owned(),
                "There are no volumes".to_owned(),
            )
        }
        None => {
            let mirrors = all.mirrors();
            let each = mirrors.iter().map(|it| (it, exposure::with_mirror(it)));
            match each.max_by_key(|(_, it)| (it.level, it.lag)) {
                Some((mirror, worst)) => {
                    let parts = [worst.loss].into_iter().chain(worst.data.in_words());
                    let detail = format!("For {}, as its mirror reports it", mirror.volume.name);
                    (worst.level, parts.collect::<Vec<_>>().join(", "), detail)
                }
                None => (
                    Level::Unknown,
                    "Unknown".to_owned(),
                    "No source is in your view".to_owned(),
                ),
            }
        }
        Some((region, volume, worst)) => {
            let volumes = text::count(exposed.len() as u64, "volume");
            let summary = format!("{ready} of {volumes} can fail over");
            let peers = || exposed.iter().filter(|it| it.0.index == region.index);
            let lags: Option<Vec<_>> = peers().map(|it| it.2.lag).collect();
            match lags.and_then(|it| it.into_iter().max()) {
                Some(lag) => {
                    let data = peers().map(|it| it.2.data).reduce(DataLoss::plus);
                    let data = data.and_then(DataLoss::in_words);
                    let parts: Vec<_> = [exposure::changes_of(lag)]
                        .into_iter()
                        .chain(data)
                        .collect();
                    (
                        worst.level,
                        parts.join(", "),
                        format!("If {} fails. {summary}", region.name),
                    )
                }
                None => {
                    // A known lag must not stand for a volume that has none.
                    let other = peers().find(|it| it.2.lag.is_none());
                    let (volume, shown) = other.map_or((volume, worst), |it| (&it.1, &it.2));
                    let subject = format!("For {} in {}", volume.name, region.name);
                    (
                        worst.level,
                        shown.loss.clone(),
                        format!("{subject}. {summary}"),
                    )
                }
            }
        }
    };
    Answer {
        question: "What is lost if a region fails now?",
        level,
        headline,
        detail,
        href: "#losses",
    }
}

fn group(problems: Vec<Problem>) -> Vec<Group> {
    let mut groups: Vec<Vec<Problem>> = Vec::new();
    for problem in problems {
        let key = |it: &Problem| (it.level, it.kind);
        match groups.iter_mut().find(|it| key(&it[0]) == key(&problem)) {
            Some(group) => group.push(problem),
            None => groups.push(vec![problem]),
        }
    }
    let each = groups.into_iter().map(|mut shown| {
        let unfolded = match shown[0].level {
            Level::Notice => 1,
            _ if shown.len() > UNFOLDED_MAX => 1,
            _ => shown.len(),
        };
        let mut folded = shown.split_off(unfolded);
        let mut more = format!("{} more like this", text::number(folded.len() as u64));
        if folded.len() > FOLDED_MAX {
            more += &format!(", of which {FOLDED_MAX} are listed");
            folded.truncate(FOLDED_MAX);
        }
        Group {
            shown,
            folded,
            more,
        }
    });
    each.collect()
}

/// The cell that says what is lost.
pub(super) fn loss_cell(exposure: &Exposure) -> Cell {
    Cell::badge(exposure.level, &exposure.loss).notes(exposure.notes.iter().cloned())
}

fn losses(all: &Deployment, region: &Region, exposed: &[Exposed]) -> Option<Section> {
    let mut section = Section::new(match region.seen.is_live() {
        true => format!("If {} fails now", region.name),
        false => format!("If {} does not come back", region.name),
    });
    let mut table = Table::new(&["Volume", "Continues from", "Loses"]);
    let own = exposed.iter().filter(|it| it.0.index == region.index);
    let mut rows: Vec<_> = own.map(|it| (it.0, it.1, &it.2)).collect();
    // The console may have started after the region failed. Its mirrors still know their state.
    let orphans = all.mirrors().into_iter().filter(|it| {
        region.contents().is_none() && it.source.is_some_and(|it| it.index == region.index)
    });
    let orphans: Vec<_> = orphans.map(|it| (it, exposure::with_mirror(&it))).collect();
    rows.extend(
        orphans
            .iter()
            .map(|(it, exposure)| (it.region, it.volume, exposure)),
    );
    let moved = all.volumes().filter_map(|(place, volume)| {
        Some((
            place,
            volume,
            exposure::of_successor(region, place, volume)?,
        ))
    });
    let moved: Vec<Exposed> = moved.collect();
    rows.extend(moved.iter().map(|it| (it.0, it.1, &it.2)));
    rows.sort_by_key(|it| Reverse(it.2.level));
    for (place, volume, exposure) in rows.iter().take(LOSSES_MAX) {
        let survivor = match &exposure.survivor {
            Some(survivor) => Cell::new(survivor).link(exposure.href.clone()),
            None if exposure.level == Level::Unknown => Cell::muted("Unknown"),
            None => Cell::muted("Nothing"),
        };
        let name = Cell::new(&volume.name).link(place.href("volumes", volume));
        table.add(place, [name, survivor, loss_cell(exposure)]);
    }
    if region.contents().is_none() {
        section.say("The console has no data from this region, so it cannot list volumes that have no mirror.");
    } else if rows.is_empty() {
        return None;
    }
    if rows.len() > LOSSES_MAX {
        let more = text::count((rows.len() - LOSSES_MAX) as u64, "more volume");
        let link = Cell::new(format!("{more}, at no higher severity"));
        section.links.push(link.link("/volumes".to_owned()));
    }
    section.aside = region.staleness().unwrap_or_default();
    section.table = Some(table).filter(|it| !it.rows.is_empty());
    Some(section)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assess::Hidden;
    use crate::fixtures::{deployment, mirror, unreachable, volume};

    #[test]
    fn it_says_healthy_only_if_it_sees_everything() {
        let copy = mirror("photos", "following", 250);
        let mut all = deployment(vec![vec![volume("photos")], vec![copy]]);
        let headlines = |all: &Deployment| page(all).answers.map(|it| it.headline);
        assert_eq!(
            headlines(&all),
            ["Healthy", "At most 250 ms", "Up to 250 ms of changes"]
        );
        all.hidden.push(Hidden {
            name: "r3".to_owned(),
            why: String::new(),
            has_token: false,
        });
        assert_eq!(headlines(&all)[0], "No problem in your view");
        unreachable(&mut all.regions[1]);
        assert_eq!(
            headlines(&all),
            ["1 critical problem", "Unknown for 1 mirror", "Unknown"]
        );
        let html = page(&all).render().unwrap();
        assert!(html.contains("r2 is unreachable. Its data is as of "));
    }

    #[test]
    fn it_is_not_healthy_while_a_mirror_waits_or_two_regions_write_one_epoch() {
        let first_problem = |other| {
            let all = deployment(vec![vec![volume("photos")], vec![other]]);
            page(&all).groups[0].shown[0].title.clone()
        };
        let waiting = first_problem(mirror("photos", "waiting", 0));
        assert_eq!(waiting, "The mirror of photos in r2 is waiting");
        assert!(first_problem(mirror("photos", "novel", 0)).ends_with("is not following"));
        assert_eq!(
            first_problem(volume("photos")),
            "Two regions accept writes to photos"
        );
    }

    #[test]
    fn a_promoted_volume_with_a_copy_backlog_still_depends_on_its_former_source() {
        let (mut former, mut promoted) = (volume("photos"), mirror("photos", "promoted", 0));
        former.bucket = "old".to_owned();
        (promoted.mirror_of, promoted.second_bucket) = (None, Some("old".to_owned()));
        promoted.position.epoch.0 = 1;
        let status = promoted.replication.as_mut().unwrap();
        let copies = status.copies.as_mut().unwrap();
        (copies.pending_segments, copies.pending_bytes) = (1, 4096);
        let html = page(&deployment(vec![vec![former], vec![promoted]]))
            .render()
            .unwrap();
        for expected in [
            "If r1 fails now",
            "At least 4.0 KiB of file data<",
            "r2 still needs",
        ] {
            assert!(html.contains(expected), "{expected}");
        }
    }

    #[test]
    fn a_console_that_starts_after_the_source_failed_shows_the_loss_from_the_mirror() {
        let mut all = deployment(vec![vec![], vec![mirror("photos", "cut-off", 30_000)]]);
        unreachable(&mut all.regions[0]);
        all.regions[0].seen.contents = None;
        let page = page(&all);
        assert_eq!(page.answers[2].headline, "Up to 30 s of changes");
        assert_eq!(page.losses[0].title, "If r1 does not come back");
        let commands = &page.groups[0].shown[0].commands;
        assert!(
            commands[1]
                .line
                .contains("promote helio://r2:7870/photos --force")
        );
    }
}
