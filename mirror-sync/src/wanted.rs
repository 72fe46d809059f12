//! Lists the volumes of a source that is mirrored as a whole, across all of its meta stores.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use heliofs_proto::ids::VolumeId;
use meta_client::{Cluster, ClusterError};
use tokio::sync::watch;

use crate::sources::explain;
use crate::target::Target;

/// How often the source is asked for new volumes.
const LIST_EVERY: Duration = Duration::from_secs(5);

/// Pairs of a volume's name at the source and its name here.
pub(crate) type Wanted = Vec<(String, String)>;

/// Why the volume `name` cannot be mirrored beside `holder`.
pub(crate) fn id_conflict(name: &str, holder: &str, id: u32) -> String {
    format!(
        "`{name}` has the same volume id ({id}) as `{holder}`, and a cluster can hold only one of \
         them: mirror it into another cluster with --mirror-volume {name}"
    )
}

async fn list(source: &Cluster) -> Result<Vec<(String, u32)>, ClusterError> {
    let (own, placed) = tokio::try_join!(source.list_volumes(), source.placed_volumes())?;
    let own = own
        .into_iter()
        .filter(|it| !it.is_drill())
        .map(|volume| (volume.name, volume.id));
    Ok(own.chain(placed).collect())
}

/// Keeps `wanted` current and reports what is left out. Runs until dropped.
pub(crate) async fn watch(
    source: &Cluster,
    target: &dyn Target,
    wanted: &watch::Sender<Wanted>,
) -> Infallible {
    let mut reported = BTreeMap::<String, String>::new();
    loop {
        let mut problems = BTreeMap::new();
        let listed = list(source).await;
        let mirrors = target.mirrors();
        let names = match listed {
            Ok(volumes) => {
                let mut holders = BTreeMap::new();
                let mut names = Vec::new();
                for (name, id) in volumes.into_iter().filter(|it| !target.is_away(&it.0)) {
                    let holder = holders.entry(id).or_insert_with(|| name.clone());
                    if *holder == name || mirrors.iter().any(|it| it.name == name) {
                        names.push((name.clone(), name));
                    } else {
                        problems.insert(name.clone(), id_conflict(&name, holder, id));
                    }
                }
                names
            }
            Err(error) => {
                // Existing mirrors continue, and each shows the state of its own source.
                if mirrors.is_empty() && !has_promoted(target) {
                    let why = format!("cannot list the source's volumes: {}", explain(&error));
                    problems.insert(String::new(), why);
                }
                let known = mirrors.into_iter();
                known
                    .filter_map(|it| Some((it.mirror?.volume, it.name)))
                    .collect()
            }
        };
        for name in reported.keys().filter(|it| !problems.contains_key(*it)) {
            target.publish_unmirrored(name, None);
        }
        for (name, why) in &problems {
            if !reported.contains_key(name) {
                tracing::warn!(why, "some volumes are not mirrored");
            }
            target.publish_unmirrored(name, Some(why.clone()));
        }
        reported = problems;
        wanted.send_replace(names);
        tokio::time::sleep(LIST_EVERY).await;
    }
}

/// After a promotion the flags still name the former source, which need not exist any more.
fn has_promoted(target: &dyn Target) -> bool {
    let mut volumes = target.volumes().into_iter();
    volumes.any(|it| target.regions(VolumeId(it.id)).promoted)
}
