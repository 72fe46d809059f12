//! Lists keys in the order of their bytes, a page at a time.

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::names::is_internal;
use heliofs_proto::v1::{self, FileKind};

use super::{Error, Key, Object, Objects, name};

/// Keys of one question to the cluster: a page of S3, and one that tells whether there are more.
const KEYS: usize = 1001;

/// Which keys.
#[derive(Clone, Debug, Default)]
pub struct Ask {
    /// Those that begin so.
    pub prefix: String,
    /// What follows this, behind the prefix, is left out: keys that are the same up to there count as one. Empty: none are.
    pub delimiter: String,
    /// Those behind this one.
    pub after: String,
    /// At most so many, with those that stand for several.
    pub max: usize,
}

/// A key as listings show it.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// Of the file or directory.
    pub attr: v1::Attr,
    /// See [`super::Object::etag`].
    pub etag: String,
    /// See [`super::Object::sums`].
    pub sums: String,
}

/// Some keys.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// Objects.
    pub objects: Vec<Entry>,
    /// What stands for several.
    pub prefixes: Vec<String>,
    /// Where to go on; `None`: that was all.
    pub next: Option<String>,
}

impl Page {
    /// Whether there is nothing.
    pub fn is_empty(&self) -> bool {
        self.count() == 0
    }

    /// Keys that it has.
    pub fn count(&self) -> usize {
        self.objects.len() + self.prefixes.len()
    }
}

/// What stands for a key; `None`: itself.
fn group<'a>(key: &'a str, ask: &Ask) -> Option<&'a str> {
    if ask.delimiter.is_empty() {
        return None;
    }
    let rest = key.strip_prefix(&ask.prefix)?;
    let at = rest.find(&ask.delimiter)?;
    Some(&key[..ask.prefix.len() + at + ask.delimiter.len()])
}

/// Comes behind all keys that begin with `group`: no text has this byte.
fn behind(group: &str) -> Bytes {
    [group.as_bytes(), b"\xff"].concat().into()
}

/// The start of `key` up to its first internal name that `prefix` does not spell out, with the
/// slash after that name.
fn internal_part<'a>(key: &'a str, prefix: &str, is_volume_root: bool) -> Option<&'a str> {
    let mut end = 0;
    key.split_inclusive('/').find_map(|part| {
        let is_in_root = is_volume_root && end == 0;
        let (name, start) = (part.trim_end_matches('/'), end);
        end += part.len();
        let is_named = prefix.len() >= start + name.len();
        (!is_named && is_internal(name.as_bytes(), is_in_root)).then(|| &key[..end])
    })
}

impl Objects {
    /// Errors: `NoBucket`.
    pub async fn list(&self, bucket: &str, ask: &Ask) -> Result<Page, Error> {
        let top = Ino(self.bucket(bucket).await?.ino);
        let mut page = Page::default();
        // What stands for several has been shown, with all that it stands for.
        let mut after = group(&ask.after, ask).map_or_else(|| ask.after.clone().into(), behind);
        if ask.max == 0 {
            return Ok(page);
        }
        let is_volume_root = top == Ino::ROOT && self.session().welcome().directory == 0;
        loop {
            let mut skipped = Bytes::new();
            let question = v1::ListKeys {
                directory: top.0,
                prefix: ask.prefix.clone().into(),
                after,
                grouped: ask.delimiter == "/",
                keys_max: KEYS.min(ask.max - page.count() + 1) as u32,
                except: name::UPLOADS.into(),
            };
            let found = self.session().list_keys(question).await?;
            for found in found.keys {
                // Only text can be a key.
                let Ok(key) = std::str::from_utf8(&found.key) else {
                    continue;
                };
                if let Some(internal) = internal_part(key, &ask.prefix, is_volume_root) {
                    if internal.ends_with('/') {
                        skipped = behind(internal);
                    }
                    continue;
                }
                let group = group(key, ask);
                let entry = match group {
                    Some(group) if page.prefixes.last().is_some_and(|last| last == group) => {
                        continue;
                    }
                    Some(_) => None,
                    None => self.entry(bucket, key, &found).await?,
                };
                if page.count() >= ask.max && (entry.is_some() || group.is_some()) {
                    let last = page.objects.last().map(|entry| &entry.key);
                    page.next = last.max(page.prefixes.last()).cloned();
                    return Ok(page);
                }
                page.objects.extend(entry);
                page.prefixes.extend(group.map(str::to_owned));
            }
            if found.next.is_empty() {
                if page.count() == 0 {
                    self.reject_linked_prefix(bucket, &ask.prefix).await?;
                }
                return Ok(page);
            }
            let shown = page.prefixes.last().map(|group| behind(group));
            after = found.next.max(shown.unwrap_or_default()).max(skipped);
        }
    }

    /// A listing enters no link to a directory, although reads do. An empty result would make
    /// clients delete their copies of those files.
    async fn reject_linked_prefix(&self, bucket: &str, prefix: &str) -> Result<(), Error> {
        let Some((Ok(key), end)) = prefix.rfind('/').map(|at| (Key::parse(&prefix[..=at]), at))
        else {
            return Ok(());
        };
        let path = [self.base(bucket)?, key.names].concat().join(&b'/');
        let found = self.session().find_listed(Ino::ROOT, path.into()).await?;
        if found.attrs.last().map(v1::Attr::kind) != Some(FileKind::Symlink) {
            return Ok(());
        }
        match self.find_with(bucket, &prefix[..=end], None).await {
            Err(Error::NotFound) => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Err(Error::BadName(
                "the prefix leads through a symbolic link: list the directory that it points to",
            )),
        }
    }

    /// What a listing shows of a file. `None`: a link that leads to none.
    async fn entry(
        &self,
        bucket: &str,
        key: &str,
        found: &v1::Key,
    ) -> Result<Option<Entry>, Error> {
        let attr = found.attr.unwrap_or_default();
        let object = match attr.kind() {
            FileKind::Symlink => match self.look_up(bucket, key).await {
                Err(Error::NotFound) => return Ok(None),
                target => target?,
            },
            _ => Object::of(attr, &found.etag),
        };
        Ok(Some(Entry {
            key: key.to_owned(),
            attr: object.attr,
            etag: object.etag,
            sums: object.sums,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_internal_name_is_left_out_unless_the_prefix_names_it() {
        assert_eq!(internal_part(".trash/1/a", ".tr", true), Some(".trash/"));
        assert_eq!(internal_part(".trash/1/a", ".trash", true), None);
        assert_eq!(internal_part(".trash/1/a", "", false), None);
        assert_eq!(internal_part("a/.trash/b", "", true), None);
        let key = "a/.heliofs-sync.1";
        assert_eq!(internal_part(key, "a/", false), Some(key));
        assert_eq!(internal_part("v/.heliofs-volume", "", false), None);
    }

    #[test]
    fn keys_are_grouped_by_what_follows_the_prefix() {
        let ask = |prefix: &str, delimiter: &str| Ask {
            prefix: prefix.to_owned(),
            delimiter: delimiter.to_owned(),
            ..Ask::default()
        };
        assert_eq!(group("a/b/c", &ask("", "/")), Some("a/"));
        assert_eq!(group("a/b/c", &ask("a/", "/")), Some("a/b/"));
        assert_eq!(group("a/", &ask("a/", "/")), None);
        assert_eq!(group("one--two", &ask("o", "--")), Some("one--"));
        assert_eq!(group("a/b", &ask("", "")), None);
        assert_eq!(group("other", &ask("a", "e")), None);
    }
}
