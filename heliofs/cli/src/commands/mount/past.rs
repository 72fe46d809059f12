//! `heliofs mount --at`: mounts a volume as its backup has it at an earlier moment.

use std::ffi::OsString;
use std::path::PathBuf;

use heliofs_admin::backup::past::Past;
use heliofs_admin::backup::time::{self, show_exact};
use heliofs_admin::backup::{At, Origin};
use heliofs_admin::progress::Silent;
use heliofs_admin::volume::storage::StorageKind;

use super::{Options, absolute, serve_alone};
use crate::locate::backups::{self, BucketFlags};
use crate::locate::mounts::MountNote;
use crate::locate::resolve::{Name, require_whole};
use crate::service::signals::Stop;
use crate::show::failure::{Failure, Outcome};

/// What the background process needs instead of the META-URL. It starts later and in another
/// directory, so the time and a bucket's path are made absolute.
pub(super) fn child_arguments(options: &Options, at: &str) -> Outcome<Vec<OsString>> {
    let at = match time::parse(at)? {
        At::Time(time) => show_exact(time),
        _ => at.to_owned(),
    };
    let name = options.third.as_ref().map(|_| options.second.as_str());
    let is_directory = if backups::is_cluster(&options.first, name)? {
        matches!(Name::of_volume(&options.first)?, Name::Path(_))
    } else {
        bucket(options).location(&options.first, false)?.kind == StorageKind::File
    };
    let place = options
        .first
        .strip_prefix("file://")
        .unwrap_or(&options.first);
    let place = match is_directory {
        true => absolute(PathBuf::from(place))?.into(),
        false => place.into(),
    };
    Ok(["--at".into(), at.into(), place]
        .into_iter()
        .chain(name.map(OsString::from))
        .collect())
}

fn bucket(options: &Options) -> BucketFlags {
    BucketFlags {
        keys: options.serving.buckets.keys(),
        ..BucketFlags::default()
    }
}

/// Replays the backup into a temporary node, and serves the mount from that node.
pub(super) async fn mount(options: &Options, at: &str, mut note: MountNote, json: bool) -> Outcome {
    let at = time::parse(at)?;
    let mut stop = Stop::catch()?;
    let place = (
        options.first.as_str(),
        options.third.as_ref().map(|_| options.second.as_str()),
    );
    if backups::is_cluster(place.0, place.1)? {
        require_whole(place.0)?;
    }
    let passphrase = &options.serving.passphrase;
    let (origin, read) = backups::origin(place, &options.access, &bucket(options), passphrase)?;
    crate::service::log::name_volume(match &origin {
        Origin::Cluster(target) => &target.volume,
        Origin::Bucket { volume, .. } => volume,
    });
    let past = tokio::select! {
        past = Past::open(&origin, &at, &read, &Silent) => past?,
        signal = stop.wait() => return Err(Failure::new(format!("interrupted by {signal} before the volume was mounted"))),
    };
    drop(stop);
    // Commands on paths in this mount must reach the temporary node.
    (note.token_file, note.tls_ca) = (Some(past.token_file.clone()), None);
    note.at = Some(show_exact(past.time));
    let mut options = options.clone();
    let settings = &mut options.serving.settings;
    settings.config.read_only = true;
    // The temporary node knows nothing of what the access token requires.
    (settings.no_suid, settings.no_dev) = (true, true);
    let served = serve_alone(&options, vec![past.target.clone()], note, json).await;
    served.and(past.close().await)
}
