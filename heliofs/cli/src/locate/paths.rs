//! From paths that a user types to volumes and inodes.

mod translate;

use std::path::{Path, PathBuf};

pub(crate) use heliofs_admin::volume::paths::Place;

use self::translate::Translator;
use crate::locate::connect::{Access, Target, wait};
use crate::locate::mounts::local::{Links, Local};
use crate::locate::resolve::{Intent, Name, Resolved, names_volume, of_mount};
use crate::show::failure::{Failure, Outcome};

/// Sorts paths by the volume and the token that reach them. The words are a META-URL or a saved
/// name followed by paths in that volume, or paths in mounts. The paths need not exist.
pub(crate) fn places(
    access: &Access,
    words: &[String],
    intent: Intent,
) -> Outcome<Vec<(Target, Vec<Place>)>> {
    if let Some(named) = after_volume(access, words)? {
        return Ok(vec![named]);
    }
    let mut groups: Vec<(Resolved, Vec<Local>)> = Vec::new();
    for word in words {
        let (resolved, local) = find(access, word.as_ref(), intent)?;
        let is_same = |it: &Resolved| it.url == resolved.url && it.access == resolved.access;
        match groups.iter_mut().find(|(other, _)| is_same(other)) {
            Some((_, locals)) => locals.push(local),
            None => groups.push((resolved, vec![local])),
        }
    }
    groups
        .iter()
        .map(|(resolved, locals)| translate(resolved, locals))
        .collect()
}

/// As [`places`], for paths that one session must reach. Returns `None` if they are in several
/// volumes.
pub(crate) fn in_one_volume(
    access: &Access,
    words: &[String],
) -> Outcome<Option<(Target, Vec<Place>)>> {
    match after_volume(access, words)? {
        None => in_mounts(access, words),
        named => Ok(named),
    }
}

/// As [`in_one_volume`], for paths in mounts. The first mount supplies the token.
pub(crate) fn in_mounts(
    access: &Access,
    paths: &[impl AsRef<Path>],
) -> Outcome<Option<(Target, Vec<Place>)>> {
    let found = paths
        .iter()
        .map(|path| find(access, path.as_ref(), Intent::Manage));
    let (all, locals): (Vec<_>, Vec<_>) = found.collect::<Outcome<_>>()?;
    let first = all
        .first()
        .filter(|first| all.iter().all(|it| it.url == first.url));
    first.map(|first| translate(first, &locals)).transpose()
}

/// The volume of one path in a mount, and the path there. It need not exist.
pub(crate) fn in_mount(access: &Access, path: &str, intent: Intent) -> Outcome<(Target, PathBuf)> {
    let (resolved, local) = find(access, path.as_ref(), intent)?;
    let (target, mut places) = translate(&resolved, &[local])?;
    Ok((target, places.remove(0).inside))
}

/// The volume that a path is in, or that a META-URL or a saved name stands for.
pub(crate) fn volume(access: &Access, word: &str, intent: Intent) -> Outcome<Target> {
    Name::of_path(word)?.resolve(access, intent)?.target(None)
}

/// The volume of `name`. If that is a path in a mount that starts at another directory than the
/// token, it also returns that directory.
pub(crate) fn volume_and_part(
    access: &Access,
    name: Name,
    intent: Intent,
) -> Outcome<(Target, Option<Place>)> {
    let resolved = name.resolve(access, intent)?;
    let Name::Path(mut local) = name else {
        return Ok((resolved.target(None)?, None));
    };
    (local.present, local.missing) = Default::default();
    let (target, mut places) = translate(&resolved, &[*local])?;
    let part = places.pop().filter(|it| !it.inside.as_os_str().is_empty());
    Ok((target, part))
}

/// The volume that paths from its root follow. A mount that starts at another directory than the
/// token is rejected, because such a path could start at either.
pub(crate) fn volume_before_paths(access: &Access, name: Name, intent: Intent) -> Outcome<Target> {
    let (target, part) = volume_and_part(access, name, intent)?;
    let Some(Place { shown, inside }) = part else {
        return Ok(target);
    };
    Err(Failure::usage(format!(
        "the path is ambiguous, because the mount of {shown} shows only /{}",
        inside.display()
    ))
    .hint(format!(
        "write one path in the mount, or {} and a path in the volume",
        target.url
    )))
}

/// As [`volume_before_paths`], for commands that also take one path in a mount. Anything below the
/// mount point is rejected, because `restore a b` does not mean /b in the volume of `a`.
pub(crate) fn root_before_paths(access: &Access, name: Name) -> Outcome<Target> {
    if let Name::Path(local) = &name
        && !local.is_mount_point()
    {
        return Err(Failure::usage(format!(
            "the path is ambiguous, because it follows {}, which is not a mount point",
            local.shown
        ))
        .hint("write one path in the mount, and run the command once for each path"));
    }
    volume_before_paths(access, name, Intent::Manage)
}

/// Returns `None` unless the first word names a volume.
fn after_volume(access: &Access, words: &[String]) -> Outcome<Option<(Target, Vec<Place>)>> {
    let (first, paths) = match words.split_first() {
        Some((first, paths)) if names_volume(first)? => (first, paths),
        _ => return Ok(None),
    };
    let hint = format!("write {first} /PATH, where / is the root of the volume");
    if paths.is_empty() {
        return Err(Failure::usage("no path was given").hint(hint));
    }
    let name = Name::of_volume(first)?;
    // `rmr logs tmp` must not turn to another volume once ./logs is gone.
    if matches!(name, Name::Saved(_)) && !paths.iter().all(|it| it.starts_with('/')) {
        return Err(Failure::usage(format!(
            "{first} is a saved name and not a file here, so the paths after it must begin with a slash"
        ))
        .hint(hint));
    }
    let target = name.resolve(access, Intent::Manage)?.target(None)?;
    Ok(Some((
        target,
        paths.iter().map(|path| Place::new(path)).collect(),
    )))
}

fn find(access: &Access, path: &Path, intent: Intent) -> Outcome<(Resolved, Local)> {
    let removes = intent == Intent::Remove;
    let local = Local::require(path, if removes { Links::Keep } else { Links::Follow })?;
    // Only with --subdir has the user named the directory that would go.
    let is_subdir = local.top_is_root && local.note.subdir.is_some();
    if removes && local.is_mount_point() && !is_subdir {
        return Err(Failure::usage(format!(
            "{} is the root of the volume or of a mount",
            local.shown
        ))
        .hint("remove its contents instead"));
    }
    let resolved = of_mount(&local.note, access, intent)?;
    // The command talks to the cluster itself, so the kernel would not stop it.
    if removes && local.is_read_only {
        return Err(
            Failure::new(format!("{} is on a read-only mount", local.shown))
                .hint("nothing was removed; use a writable mount, or the volume's META-URL"),
        );
    }
    Ok((resolved, local))
}

/// Returns a place for each of `locals`, in order.
fn translate(resolved: &Resolved, locals: &[Local]) -> Outcome<(Target, Vec<Place>)> {
    let (target, access) = (resolved.target(None)?, &resolved.access);
    let session = wait(target.session(true))?;
    let token_file = access
        .token_file
        .as_deref()
        .filter(|_| access.token.is_none());
    let mut translator = Translator::new(&session, token_file);
    let places = locals.iter().map(|local| {
        Ok(Place {
            shown: local.shown.clone(),
            inside: wait(translator.translate(local))?,
        })
    });
    let places: Outcome<Vec<Place>> = places.collect();
    wait(session.detach());
    Ok((target, places?))
}
