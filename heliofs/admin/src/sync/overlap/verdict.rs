//! Decides from what is known about both ends whether a sync may harm a volume. It does no I/O.

use heliofs_vfs::fs::location::Location;

use crate::sync::Rules;
use crate::sync::place::Role;

/// What a bucket or a file system shows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum View {
    /// It is not served by heliofs.
    Plain,
    Volume(Location),
    /// It may be any directory of any volume or mirror. The text identifies the mount, or the
    /// gateway and its bucket.
    Unknown(Option<String>),
}

impl View {
    fn is_of(&self, origin: &str) -> bool {
        matches!(self, Self::Volume(it) if it.origin == origin)
    }

    fn may_be_of(&self, owner: &Owner) -> bool {
        match (self, owner) {
            (Self::Volume(_), Owner::Origin(origin)) => self.is_of(origin),
            _ => *self != Self::Plain,
        }
    }

    pub(super) fn may_share_volume(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Volume(a), Self::Volume(b)) => a.has_volume_of(b),
            _ => *self != Self::Plain && *other != Self::Plain,
        }
    }
}

/// What a marker says about its volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    Origin(String),
    Damaged,
    /// The marker may not even exist.
    Denied,
}

/// A directory that has, or may have, the objects of a volume.
#[derive(Clone, Debug)]
pub(super) struct Prefix {
    /// It is empty if the whole end is inside the prefix, and ends with a slash otherwise.
    pub(super) directory: String,
    pub(super) owner: Owner,
    /// An `--include` names the marker, so the user means to handle a volume's objects.
    pub(super) is_included: bool,
}

/// What is known about one end. More facts can only add hazards, so a sync may ask early.
#[derive(Default)]
pub(super) struct Facts {
    /// That of the end itself, and those of the file systems that are mounted below it.
    pub(super) views: Vec<View>,
    pub(super) prefixes: Vec<Prefix>,
}

/// Why a sync must not run, with the end that is the cause.
#[derive(Debug)]
pub(super) enum Hazard<'a> {
    /// Both ends are in one volume, and one contains the other.
    Nested,
    /// The end is a mirror of the volume in which the sync deletes.
    Mirror(Role),
    /// The end does not say what it shows, and one of the other hazards depends on that.
    Unknown(Role),
    /// The end stores the volume that the other end shows.
    OwnObjects(Role, &'a Prefix),
    /// The sync would delete or change the objects of a volume.
    Objects(Role, &'a Prefix),
}

pub(super) fn decide<'a>(
    source: &'a Facts,
    destination: &'a Facts,
    rules: &Rules,
) -> Result<(), Hazard<'a>> {
    let deletes = rules.delete_src || rules.delete_dst;
    for (role, end, other, loses) in [
        (Role::Source, source, destination, rules.delete_src),
        (Role::Destination, destination, source, rules.delete_dst),
    ] {
        for ours in &end.views {
            for theirs in &other.views {
                compare(role, ours, theirs, loses)?;
            }
        }
        for prefix in &end.prefixes {
            // New objects beside a prefix do no harm. A source that contains it would grow forever.
            if role == Role::Destination && !loses && !prefix.directory.is_empty() {
                continue;
            }
            if let Owner::Origin(origin) = &prefix.owner
                && other.views.iter().any(|it| it.is_of(origin))
            {
                return Err(Hazard::OwnObjects(role, prefix));
            }
            if deletes && other.views.iter().any(|it| matches!(it, View::Unknown(_))) {
                return Err(Hazard::Unknown(role.other()));
            }
            let may_be_own = other.views.iter().any(|it| it.may_be_of(&prefix.owner));
            if (loses && !prefix.is_included) || (deletes && may_be_own) {
                return Err(Hazard::Objects(role, prefix));
            }
        }
    }
    Ok(())
}

/// A mirror justifies no deletion in its volume: it lacks the newest files, and its copies go with
/// the originals. That holds for any two directories, because one may have been moved or replaced.
fn compare(role: Role, ours: &View, theirs: &View, loses: bool) -> Result<(), Hazard<'static>> {
    match (ours, theirs) {
        (View::Volume(a), View::Volume(b)) if a.has_volume_of(b) && a.contains(b) => {
            Err(Hazard::Nested)
        }
        _ if !loses => Ok(()),
        (View::Plain, _) | (_, View::Plain) => Ok(()),
        // One client cannot be its own mirror, and it shows a probe at once.
        (View::Unknown(Some(a)), View::Unknown(Some(b))) if a == b => Ok(()),
        (_, View::Unknown(_)) => Err(Hazard::Unknown(role.other())),
        // A probe reveals an overlap with a volume that is up to date.
        (_, View::Volume(it)) if !it.is_mirror => Ok(()),
        (View::Unknown(_), _) => Err(Hazard::Unknown(role)),
        (View::Volume(it), _) if theirs.is_of(&it.origin) => Err(Hazard::Mirror(role.other())),
        (View::Volume(_), View::Volume(_)) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Mirrors are in cluster 1, and their sources in cluster 0.
    fn volume(origin: u8, cluster: u8, ancestors: &[u8]) -> View {
        let mut encoded = vec![0x0a, 1, origin, 0x10, cluster, 0x20, cluster];
        encoded.extend(ancestors.iter().flat_map(|ino| [0x28, *ino]));
        View::Volume(Location::from_bytes(&encoded).unwrap())
    }

    /// Each view is tried as that of a mount below a plain directory.
    fn shows(view: &View) -> Facts {
        Facts {
            views: vec![View::Plain, view.clone()],
            prefixes: Vec::new(),
        }
    }

    /// The verdicts without a deletion, with `--delete-src` and with `--delete-dst`.
    fn verdicts(source: &Facts, destination: &Facts) -> String {
        let verdict = |(delete_src, delete_dst)| {
            let rules = Rules {
                delete_src,
                delete_dst,
                ..Rules::default()
            };
            match decide(source, destination, &rules) {
                Ok(()) => '.',
                Err(Hazard::Nested) => 'N',
                Err(Hazard::Mirror(_)) => 'M',
                Err(Hazard::Unknown(_)) => '?',
                Err(Hazard::OwnObjects(..)) => 'O',
                Err(Hazard::Objects(..)) => 'X',
            }
        };
        String::from_iter([(false, false), (true, false), (false, true)].map(verdict))
    }

    #[test]
    fn nothing_is_deleted_for_an_end_that_may_contain_or_mirror_the_other() {
        // The rows are the sources, and the columns are the same views as destinations.
        let table = [
            (View::Plain, "... ... ... ... ... ... ..."),
            (View::Unknown(None), "... .?? ..? ..? ..? .?? .??"),
            (volume(b'a', 0, &[1]), "... .?. NNN NNN NNN .M. ..."),
            (volume(b'a', 0, &[2, 1]), "... .?. NNN NNN ... .M. ..."),
            (volume(b'a', 0, &[3, 1]), "... .?. NNN ... NNN .M. ..."),
            (volume(b'a', 1, &[2, 1]), "... .?? ..M ..M ..M NNN ..."),
            (volume(b'b', 1, &[1]), "... .?? ... ... ... ... NNN"),
        ];
        for (source, expected) in &table {
            let columns = table.each_ref();
            let row = columns.map(|(it, _)| verdicts(&shows(source), &shows(it)));
            assert_eq!(row.join(" "), *expected, "{source:?}");
        }
    }

    #[test]
    fn a_volumes_objects_are_deleted_only_on_request_and_never_for_its_own_files() {
        let (own, another) = (volume(b'a', 0, &[1]), volume(b'b', 0, &[1]));
        let others = [View::Plain, View::Unknown(None), own, another].map(|it| shows(&it));
        let a = || Owner::Origin("a".to_owned());
        for (directory, owner, is_included, from, to) in [
            ("", a(), false, ".X. .?? OOO .X.", "..X .?? OOO ..X"),
            ("", a(), true, "... .?? OOO ...", "... .?? OOO ..."),
            ("v/", a(), false, ".X. .?? OOO .X.", "..X ..? ..O ..X"),
            (
                "",
                Owner::Denied,
                false,
                ".X. .?? .XX .XX",
                "..X .?? .XX .XX",
            ),
            (
                "",
                Owner::Damaged,
                true,
                "... .?? .XX .XX",
                "... .?? .XX .XX",
            ),
        ] {
            let mut bucket = shows(&View::Plain);
            bucket.prefixes.push(Prefix {
                directory: directory.to_owned(),
                owner,
                is_included,
            });
            let row = others.each_ref().map(|it| verdicts(&bucket, it));
            assert_eq!(row.join(" "), from, "from {:?}", bucket.prefixes);
            let row = others.each_ref().map(|it| verdicts(it, &bucket));
            assert_eq!(row.join(" "), to, "to {:?}", bucket.prefixes);
        }
    }

    #[test]
    fn a_mount_of_an_earlier_release_is_not_its_own_mirror() {
        let [a, b] = ["50", "51"].map(|it| shows(&View::Unknown(Some(it.to_owned()))));
        assert_eq!([verdicts(&a, &a), verdicts(&a, &b)], ["...", ".??"]);
    }
}
