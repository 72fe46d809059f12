//! `heliofs auth`: saves how a volume is reached from this machine, so that its name is all that other commands need.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use heliofs_proto::v1::Volume;
use heliofs_sdk::internal::whole_file::{PRIVATE, write};
use meta_client::url::{parse_list, show_list};
use meta_client::{Cluster, ClusterOptions, MetaUrl, Token};
use serde_json::json;

use crate::locate::buckets::BucketAccess;
use crate::locate::connect::{self, Access};
use crate::locate::saved::{Saved, directory, find, is_name, names};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::output;

/// A name can be saved before its cluster runs.
const ASKED_WITHIN: Duration = Duration::from_secs(2);

/// What to save.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// The name to save. Other commands then accept it in place of a META-URL. Omit it to list the
    /// saved names.
    name: Option<String>,
    /// The volume's address: helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]. Separate several with
    /// commas. VOLUME defaults to NAME.
    #[arg(long, value_name = "META-URL")]
    meta: Option<String>,
    #[command(flatten)]
    buckets: BucketAccess,
    /// Delete the saved name and its credentials.
    #[arg(long, requires = "name")]
    delete: bool,
}

fn list(json: bool) -> Outcome {
    let mut rows = Vec::new();
    for name in names()? {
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
            "no names are saved; save one with: heliofs auth NAME --meta META-URL --token-file FILE",
        );
    }
    for (name, meta) in rows {
        output::line(format_args!("{name}  {meta}"))?;
    }
    Ok(())
}

/// The volume in each cluster, or `None` where that cannot be asked now.
async fn volumes(
    urls: &[MetaUrl],
    tokens: &[Token],
    options: ClusterOptions,
) -> Vec<Option<Volume>> {
    let soon = ClusterOptions {
        deadline: ASKED_WITHIN,
        unreachable_after: ASKED_WITHIN,
        ..options
    };
    let each = urls.iter().zip(tokens).map(|(url, token)| {
        let cluster = Cluster::new(url.peers.clone(), token.clone(), soon.clone());
        async move {
            let name = url.volume.as_deref().unwrap_or_default();
            cluster.get_volume(name).await.ok()
        }
    });
    join_all(each).await
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let Some(name) = &options.name else {
        return list(json);
    };
    if !is_name(name) {
        return Err(Failure::usage(format!("`{name}` is not a valid name"))
            .hint("use lower-case letters, digits and dashes"));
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
        return output::line(format_args!("deleted the saved name {name}"));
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
    let volumes = volumes(&urls, &tokens, reached).await;
    let may_be = |is: fn(&Volume) -> bool| volumes.iter().any(|it| it.as_ref().is_none_or(is));
    if options.buckets.names_second() && !may_be(|it| it.second.is_some()) {
        return Err(heliofs_sdk::internal::no_second_bucket());
    }
    let is_mirror = may_be(|it| it.mirror.is_some() || it.second.is_some());
    let saved = Saved {
        meta: show_list(&urls),
        buckets: options.buckets.to_save(before, is_mirror)?,
        token_file: PathBuf::new(),
        tls_ca: access.tls_ca.is_some().then(|| format!("{name}.ca").into()),
        nodes_file: PathBuf::new(),
    };
    fs::create_dir_all(&directory).while_(format_args!("create {}", directory.display()))?;
    let secrets: Vec<String> = tokens.iter().map(connect::secret_of).collect();
    let secrets = secrets.join("\n");
    write(
        &directory.join(format!("{name}.token")),
        secrets.as_bytes(),
        PRIVATE,
    )?;
    if let Some(ca) = &access.tls_ca {
        let ca =
            meta_transport::tls::read_file(ca).while_(format_args!("read {}", ca.display()))?;
        write(&directory.join(format!("{name}.ca")), &ca, PRIVATE)?;
    }
    let text = serde_json::to_vec_pretty(&saved).map_err(Failure::new)?;
    write(&file, &text, PRIVATE)?;
    if json {
        return output::print_json(&json!({ "name": name, "meta": saved.meta, "file": file }));
    }
    if let Some(key) = saved.buckets.access_key() {
        output::note(format_args!(
            "the access key {key} was also saved; run this command again when you rotate it"
        ));
    }
    output::line(format_args!(
        "saved in {}: heliofs mount {name} DIRECTORY",
        file.display()
    ))
}
