//! What of the trash a user means.

use std::collections::HashMap;
use std::path::Path;

use heliofs_sdk::internal::VolumePath;
use heliofs_sdk::{Error, Result};

use super::trash::Removal;

/// A selection from the trash. Hours and paths narrow each other, and the default is everything.
#[derive(Clone, Debug, Default)]
pub struct Choice {
    /// The beginnings of hours' names.
    hours: Vec<String>,
    /// From the volume's root, without a slash at the end: what was there last, and all below it.
    paths: Vec<String>,
    /// By [`Removal::id`].
    removals: Vec<String>,
}

impl Choice {
    /// Each word is a path from the volume's root (`/PATH`), an hour in UTC or a prefix of one
    /// (`2026-11-22-07`), or one removal (`HOUR/NAME`). A path selects what was last removed there,
    /// and everything below it.
    ///
    /// # Errors
    ///
    /// Fails for a word of any other form, and for a path that contains `..`.
    pub fn parse(words: &[String]) -> Result<Self> {
        let mut choice = Self::default();
        for word in words {
            if word.starts_with('/') {
                let path = VolumePath::parse(word)?.to_string();
                choice.paths.push(path.trim_end_matches('/').to_owned());
            } else if word.split_once('/').is_some_and(|(hour, _)| is_hour(hour)) {
                choice.removals.push(word.clone());
            } else if word.contains('/') {
                let why =
                    format!("`{word}` is neither HOUR/NAME nor a path from the volume's root");
                return Err(Error::usage(why).hint(
                    "run the command once for each path in a mount, or write META-URL /PATH /PATH",
                ));
            } else if word.starts_with(|first: char| first.is_ascii_digit()) {
                choice.hours.push(word.clone());
            } else {
                return Err(Error::usage(format!("`{word}` is neither an hour nor a path")).hint(
                    "write an hour as 2026-11-22-07 (UTC); a path begins with a slash, at the volume's root",
                ));
            }
        }
        Ok(choice)
    }

    /// Whether everything is selected.
    pub fn is_all(&self) -> bool {
        self.hours.is_empty() && self.paths.is_empty() && self.removals.is_empty()
    }

    /// Whether it names things, not only a time.
    pub(super) fn names_things(&self) -> bool {
        !self.paths.is_empty() || !self.removals.is_empty()
    }

    /// Whether this very removal is named, not only where or when it was.
    pub(super) fn names(&self, removal: &Removal, path: Option<&String>) -> bool {
        path.is_some_and(|path| self.paths.contains(path)) || self.removals.contains(&removal.id())
    }

    fn covers(&self, removal: &Removal, path: Option<&String>) -> bool {
        let in_hour = |hour: &String| removal.hour.starts_with(hour.as_bytes());
        let below = |above: &String| path.is_some_and(|path| is_below(path, above));
        let only_removals = self.hours.is_empty() && self.paths.is_empty();
        (!only_removals || self.removals.is_empty())
            && (self.hours.is_empty() || self.hours.iter().any(in_hour))
            && (self.paths.is_empty() || self.paths.iter().any(below))
    }

    /// The places in `removals`, which are in their order and had `paths`, of those that are meant. Of several removals from one
    /// path a path means the last.
    pub(super) fn choose(&self, removals: &[Removal], paths: &[Option<String>]) -> Vec<usize> {
        let mut last: HashMap<&String, usize> = HashMap::new();
        let mut chosen: Vec<usize> = Vec::new();
        for (at, (removal, path)) in removals.iter().zip(paths).enumerate() {
            if self.removals.contains(&removal.id()) {
                chosen.push(at);
            } else if self.covers(removal, path.as_ref()) {
                match path {
                    // Paths that are not UTF-8 may differ although they look the same.
                    Some(path)
                        if !self.paths.is_empty()
                            && !path.contains(char::REPLACEMENT_CHARACTER) =>
                    {
                        last.insert(path, at);
                    }
                    _ => chosen.push(at),
                }
            }
        }
        // A database is not whole without its log. One that was written later is another database's.
        for (path, database) in last.iter().filter(|it| self.paths.contains(it.0)) {
            let (log, removed) = (Some(format!("{path}-wal")), removals[*database].time);
            let is_its = |at: &usize| {
                paths[*at] == log && removals[*at].written.is_some_and(|it| Some(it) <= removed)
            };
            chosen.extend((0..removals.len()).rfind(is_its));
        }
        chosen.extend(last.into_values());
        chosen.sort_unstable();
        chosen.dedup();
        chosen
    }

    /// Takes out of `chosen` what a tree had already lost when it was removed whole, unless that is
    /// named. The tree then comes back as it was.
    pub(super) fn take_earlier(
        &self,
        chosen: &mut Vec<usize>,
        removals: &[Removal],
        paths: &[Option<String>],
    ) -> Vec<usize> {
        if self.paths.is_empty() {
            return Vec::new();
        }
        let is_whole = |removal: &Removal| removal.is_full && !removal.was_refilled;
        let whole = chosen.iter().filter(|at| is_whole(&removals[**at]));
        let trees: HashMap<&Path, usize> = whole
            .filter_map(|at| Some((Path::new(paths[*at].as_ref()?), *at)))
            .collect();
        let is_earlier = |at: &mut usize| {
            let path = paths[*at].as_ref();
            let mut above = path.iter().flat_map(|it| Path::new(it).ancestors());
            above.any(|it| trees.get(it).is_some_and(|tree| tree > at))
                && !self.names(&removals[*at], path)
        };
        chosen.extract_if(.., is_earlier).collect()
    }

    /// The named paths and removals that match nothing in the trash.
    pub(super) fn unmatched(&self, removals: &[Removal], paths: &[Option<String>]) -> Vec<String> {
        let chosen = self.choose(removals, paths);
        let (mut unmatched, mut ids) = (self.paths.clone(), self.removals.clone());
        for at in chosen {
            unmatched.retain(|above| paths[at].as_ref().is_none_or(|it| !is_below(it, above)));
            ids.retain(|id| *id != removals[at].id());
        }
        unmatched.extend(ids);
        unmatched
    }

    /// The tree that a named path was removed with.
    pub(super) fn tree_around<'a>(
        &self,
        removals: &'a [Removal],
        paths: &[Option<String>],
    ) -> Option<&'a Removal> {
        let mut trees = removals.iter().zip(paths).rev();
        let around = trees.find(|(removal, path)| {
            let is_above = |above: &String| self.paths.iter().any(|path| is_below(path, above));
            removal.is_full && path.as_ref().is_some_and(is_above)
        });
        around.map(|(removal, _)| removal)
    }
}

/// Whether `name` has the form of `2026-11-22-07`.
fn is_hour(name: &str) -> bool {
    name.replace(|it: char| it.is_ascii_digit(), "0") == "0000-00-00-00"
}

fn is_below(path: &str, above: &str) -> bool {
    let rest = path.strip_prefix(above);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The files that one of this name may say something about: what a database or an editor keeps beside a file while it is at it,
/// and removes when it is done. Brought back beside that file, it would undo what was done, or lock everybody out.
pub(super) fn belongs_to(name: &[u8]) -> Vec<&[u8]> {
    const ENDS: [&[u8]; 5] = [b"-journal", b"-wal", b"-shm", b".lock", b".lck"];
    let mut files: Vec<&[u8]> = ENDS
        .iter()
        .filter_map(|end| name.strip_suffix(*end))
        .collect();
    let hidden = files.iter().filter_map(|file| file.strip_prefix(b"."));
    let hidden: Vec<_> = hidden.collect();
    files.extend(hidden);
    // As office programs and Emacs lock.
    let office = name.strip_prefix(b".~lock.");
    files.extend(office.and_then(|rest| rest.strip_suffix(b"#")));
    files.extend(name.strip_prefix(b".#"));
    files.retain(|file| !file.is_empty());
    files
}

#[cfg(test)]
mod tests {
    use super::super::trash::tests::removal;
    use super::*;

    fn chosen(words: &[&str]) -> Vec<usize> {
        let removals = [
            removal("2026-11-22-07", 1, 12, "doc"),
            removal("2026-11-22-07", 2, 13, "x"),
            removal("2026-11-22-08", 3, 14, "doc"),
            removal("2026-11-22-08", 4, 15, "documents"),
            removal("2026-11-22-08", 5, 16, "lost"),
        ];
        let paths = ["/a/doc", "/a/doc/x", "/a/doc", "/a/documents"];
        let mut paths: Vec<_> = paths.iter().map(|path| Some((*path).to_owned())).collect();
        paths.push(None);
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        Choice::parse(&words).unwrap().choose(&removals, &paths)
    }

    #[test]
    fn a_directory_that_an_interrupted_restore_has_filled_gets_the_rest_of_its_files() {
        for was_refilled in [false, true] {
            let tree = Removal {
                is_full: true,
                was_refilled,
                ..removal("2026-11-22-07", 2, 13, "a")
            };
            let removals = [removal("2026-11-22-07", 1, 12, "doc"), tree];
            let paths = ["/a/doc", "/a"].map(|it| Some(it.to_owned()));
            let choice = Choice::parse(&["/a".to_owned()]).unwrap();
            let left = choice.take_earlier(&mut vec![0, 1], &removals, &paths);
            assert_eq!(left.is_empty(), was_refilled);
        }
    }

    #[test]
    fn a_database_is_chosen_with_its_log() {
        let names = ["db", "db-wal", "db-journal", "db-wal"];
        let mut removals = names.map(|name| removal("2026-11-22-07", 1, 12, name));
        for (removal, written) in removals.iter_mut().zip([1, 2, 2, 4]) {
            (removal.written, removal.time) = (Some(written), Some(written.max(3)));
        }
        let paths = names.map(|name| Some(format!("/{name}")));
        let choice = Choice::parse(&["/db".to_owned()]).unwrap();
        assert_eq!(choice.choose(&removals, &paths), [0, 1]);
    }

    #[test]
    fn words_name_hours_paths_and_single_removals() {
        assert_eq!(chosen(&[]), [0, 1, 2, 3, 4]);
        assert_eq!(chosen(&["2026-11-22-08"]), [2, 3, 4]);
        assert_eq!(chosen(&["2026-11-22"]), [0, 1, 2, 3, 4]);
        assert_eq!(chosen(&["/a//doc/"]), [1, 2], "the last of each path");
        assert_eq!(chosen(&["/a/doc", "2026-11-22-07"]), [0, 1]);
        assert_eq!(chosen(&["2026-11-22-07/1-12-doc"]), [0]);
        assert_eq!(chosen(&["/"]), [1, 2, 3]);
        for word in ["doc", "m/b", "./m/b", "2026/b"] {
            assert!(Choice::parse(&[word.to_owned()]).is_err(), "{word}");
        }
    }

    #[test]
    fn what_is_kept_beside_a_file_belongs_to_it() {
        for (name, file) in [
            ("shop.db-journal", "shop.db"),
            ("shop.db-wal", "shop.db"),
            ("shop.db-shm", "shop.db"),
            ("index.lock", "index"),
            (".letter.lck", "letter"),
            (".~lock.letter.odt#", "letter.odt"),
            (".#notes", "notes"),
        ] {
            assert!(
                belongs_to(name.as_bytes()).contains(&file.as_bytes()),
                "{name}"
            );
        }
        for name in ["journal", "-wal", ".lock", "shop.db", "a-journalist"] {
            assert!(belongs_to(name.as_bytes()).is_empty(), "{name}");
        }
    }
}
