//! `heliofs auth`: saves how a volume is reached from this machine, so that its name is all that other commands need.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use meta_client::url::{parse_list, show_list};
use meta_client::{Cluster, ClusterOptions, MetaUrl, Token};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::buckets::BucketAccess;
use crate::cli::Access;
use crate::connect::config_directory;
use crate::failure::{Failure, Outcome, While};
use crate::output;

/// A name can be saved before its cluster runs.
const ASKED_WITHIN: Duration = Duration::from_secs(2);

/// Permission bits of files that only their owner may read.
pub(crate) const PRIVATE: u32 = 0o600;

/// What to save.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// The volume's name here, and what commands are then given instead of a META-URL. Without it: lists what is saved.
    name: Option<String>,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME], several with commas between; the volume is NAME unless it is named.
    #[arg(long, value_name = "META-URL")]
    meta: Option<String>,
    #[command(flatten)]
    buckets: BucketAccess,
    /// Forgets what was saved.
    #[arg(long, requires = "name")]
    delete: bool,
}

/// What is saved of a volume. The token and the CA lie beside it, in files of their own.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Saved {
    /// META-URL with the volume.
    pub(crate) meta: String,
    /// How its buckets are reached.
    #[serde(default)]
    pub(crate) buckets: BucketAccess,
    /// Where the token is.
    #[serde(skip)]
    pub(crate) token_file: PathBuf,
    /// Where the CA is, if the cluster is reached with TLS; in the file without the directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Where the clusters' nodes are now.
    #[serde(skip)]
    pub(crate) nodes_file: PathBuf,
}

fn directory() -> Outcome<PathBuf> {
    let config = config_directory().ok_or_else(|| {
        Failure::new("this user has no home directory")
            .hint("names of volumes are saved there; XDG_CONFIG_HOME names another place")
    })?;
    Ok(config.join("auth"))
}

fn is_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

/// What was saved under a name; `None`: nothing was, or it is no name.
pub(crate) fn find(name: &str) -> Outcome<Option<Saved>> {
    if !is_name(name) {
        return Ok(None);
    }
    let Ok(directory) = directory() else {
        return Ok(None);
    };
    let file = directory.join(format!("{name}.json"));
    let text = match fs::read(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).while_(format_args!("read {}", file.display())),
    };
    let saved: Saved = serde_json::from_slice(&text).map_err(|error| {
        Failure::new(format!("{} can't be read: {error}", file.display()))
            .hint("save it again with `heliofs auth`")
    })?;
    Ok(Some(Saved {
        token_file: directory.join(format!("{name}.token")),
        tls_ca: saved.tls_ca.map(|file| directory.join(file)),
        nodes_file: directory.join(format!("{name}.nodes")),
        ..saved
    }))
}

/// Whether a word stands for a volume and not for a path: a META-URL, or a saved name that no file here has.
pub(crate) fn names_volume(word: &str) -> Outcome<bool> {
    Ok(word.starts_with("helio://") || (!Path::new(word).exists() && find(word)?.is_some()))
}

/// With the permission bits `mode`, and whole or not at all.
pub(crate) fn write(path: &Path, bytes: &[u8], mode: u32) -> Outcome {
    write_for(path, bytes, mode, None)
}

/// As [`write`]. `owner`: the file's user and group, from its first moment.
pub(crate) fn write_for(
    path: &Path,
    bytes: &[u8],
    mode: u32,
    owner: Option<(u32, u32)>,
) -> Outcome {
    let doing = || format!("write {}", path.display());
    let folder = path.parent().filter(|it| !it.as_os_str().is_empty());
    let mut file = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(mode))
        .tempfile_in(folder.unwrap_or(Path::new(".")))
        .while_(doing())?;
    if let Some((user, group)) = owner {
        fchown(&file, Some(user), Some(group)).while_(doing())?;
    }
    file.write_all(bytes).while_(doing())?;
    file.as_file().sync_all().while_(doing())?;
    file.persist(path)
        .map_err(|error| error.error)
        .while_(doing())?;
    Ok(())
}

fn list(json: bool) -> Outcome {
    let mut names = Vec::new();
    match fs::read_dir(directory()?) {
        Ok(entries) => {
            for entry in entries {
                let path = entry.while_("list what is saved")?.path();
                if path
                    .extension()
                    .is_some_and(|extension| extension == "json")
                {
                    names.extend(path.file_stem().map(|it| it.to_string_lossy().into_owned()));
                }
            }
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).while_("list what is saved"),
    }
    names.sort();
    let mut rows = Vec::new();
    for name in names {
        if let Some(saved) = find(&name)? {
            rows.push((name, saved.meta));
        }
    }
    if json {
        let rows = rows
            .iter()
            .map(|(name, meta)| json!({ "name": name, "meta": meta }));
        return output::print_json(&rows.collect());
    }
    if rows.is_empty() {
        return output::line(
            "nothing is saved: heliofs auth NAME --meta META-URL --token-file FILE",
        );
    }
    for (name, meta) in rows {
        output::line(format_args!("{name}  {meta}"))?;
    }
    Ok(())
}

/// Whether the volume is a mirror, which has a source region's bucket; also when nobody can be asked now.
async fn is_mirror(urls: &[MetaUrl], tokens: &[Token], options: ClusterOptions) -> bool {
    let soon = ClusterOptions {
        deadline: ASKED_WITHIN,
        unreachable_after: ASKED_WITHIN,
        ..options
    };
    let each = urls.iter().zip(tokens).map(|(url, token)| {
        let cluster = Cluster::new(url.peers.clone(), token.clone(), soon.clone());
        async move {
            let name = url.volume.as_deref().unwrap_or_default();
            let volume = cluster.get_volume(name).await;
            volume.map_or(true, |volume| {
                volume.mirror.is_some() || volume.second.is_some()
            })
        }
    });
    join_all(each).await.contains(&true)
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let Some(name) = &options.name else {
        return list(json);
    };
    if !is_name(name) {
        return Err(Failure::usage(format!("`{name}` can't be a name"))
            .hint("lower-case letters, digits and dashes"));
    }
    let directory = directory()?;
    let file = directory.join(format!("{name}.json"));
    if options.delete {
        for file in [file, directory.join(format!("{name}.token"))] {
            fs::remove_file(&file).while_(format_args!("remove {}", file.display()))?;
        }
        for ending in ["ca", "nodes"] {
            let file = directory.join(format!("{name}.{ending}"));
            match fs::remove_file(&file) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error).while_(format_args!("remove {}", file.display()));
                }
                _ => {}
            }
        }
        return output::line(format_args!("{name} is forgotten"));
    }
    let before = find(name)?;
    let meta = match (&options.meta, &before) {
        (Some(meta), _) => meta.clone(),
        (None, Some(before)) => before.meta.clone(),
        (None, None) => {
            return Err(Failure::usage("--meta is missing")
                .hint("heliofs auth NAME --meta helio://HOST[,HOST…][/VOLUME] --token-file FILE"));
        }
    };
    let mut urls = parse_list(&meta)?;
    for url in &mut urls {
        url.volume.get_or_insert_with(|| name.clone());
    }
    // What was saved stays, unless something else is said.
    let kept = before.as_ref().map(|before| before.token_file.clone());
    let kept_ca = before.as_ref().and_then(|before| before.tls_ca.clone());
    let access = options.access.or_file(kept).or_ca(kept_ca);
    let tokens = access.tokens(urls.len())?;
    let reached = access.options()?;
    let before = before.map(|it| it.buckets).unwrap_or_default();
    let is_mirror = is_mirror(&urls, &tokens, reached).await;
    let saved = Saved {
        meta: show_list(&urls),
        buckets: options.buckets.to_save(before, is_mirror)?,
        token_file: PathBuf::new(),
        tls_ca: access.tls_ca.is_some().then(|| format!("{name}.ca").into()),
        nodes_file: PathBuf::new(),
    };
    fs::create_dir_all(&directory).while_(format_args!("create {}", directory.display()))?;
    let secrets: Vec<String> = tokens.iter().map(super::format::secret_of).collect();
    let secrets = secrets.join("\n");
    write(
        &directory.join(format!("{name}.token")),
        secrets.as_bytes(),
        PRIVATE,
    )?;
    if let Some(ca) = &access.tls_ca {
        let ca = fs::read(ca).while_(format_args!("read {}", ca.display()))?;
        write(&directory.join(format!("{name}.ca")), &ca, PRIVATE)?;
    }
    let text = serde_json::to_vec_pretty(&saved).map_err(Failure::new)?;
    write(&file, &text, PRIVATE)?;
    if json {
        return output::print_json(&json!({ "name": name, "meta": saved.meta, "file": file }));
    }
    if let Some(key) = saved.buckets.access_key() {
        eprintln!("the access key {key} is saved, too: save the name again when that changes");
    }
    output::line(format_args!(
        "saved in {}: heliofs mount {name} DIRECTORY",
        file.display()
    ))
}
