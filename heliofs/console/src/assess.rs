//! What the console adds to the assessment of [`heliofs_admin::health`]. Nothing here does I/O.
//!
//! - [`problems`]: the pages that problems link to
//! - [`exposure`]: what would be lost if a region failed now

pub(crate) mod exposure;
pub(crate) mod problems;

use std::sync::Arc;

use heliofs_admin::health::deployment;
pub(crate) use heliofs_admin::health::deployment::{Hidden, LAG_MAX};
pub(crate) use heliofs_admin::health::{Command, Level};

use crate::collect::Watch;
use crate::collect::history::History;
use crate::model::Volume;
use crate::text;

pub(crate) type Deployment = deployment::Deployment<Watches>;
pub(crate) type Region = deployment::Region<Watches>;
pub(crate) type Mirror<'a> = deployment::Mirror<'a, Watches>;

/// Where the data of a region comes from.
#[derive(Default)]
pub(crate) struct Watches {
    /// The watch of the viewer's token.
    pub(crate) watch: Option<Arc<Watch>>,
    /// The console's own watch. Only [`RegionExt::history_of`] may use it.
    pub(crate) recorder: Option<Arc<Watch>>,
}

/// The pages and the history of a region.
pub(crate) trait RegionExt {
    /// The path of a volume's page below `section`.
    fn href(&self, section: &str, volume: &Volume) -> String;

    /// Reads the history of one of this region's volumes, which its token may therefore see. The
    /// console's own is preferred, because it also covers the time before the viewer signed in.
    fn history_of<T>(&self, volume: &Volume, read: impl FnOnce(&History) -> T) -> Option<T>;
}

impl RegionExt for Region {
    fn href(&self, section: &str, volume: &Volume) -> String {
        href(section, &self.name, &volume.name)
    }

    fn history_of<T>(&self, volume: &Volume, read: impl FnOnce(&History) -> T) -> Option<T> {
        if self.scope().directory {
            return None;
        }
        let is_current = |it: &&Arc<Watch>| it.latest().accepted;
        for watch in self
            .attached
            .recorder
            .iter()
            .filter(is_current)
            .chain(&self.attached.watch)
        {
            let history = watch.history.lock();
            if history.steps(volume).is_some() {
                return Some(read(&history));
            }
        }
        None
    }
}

fn href(section: &str, region: &str, volume: &str) -> String {
    format!(
        "/{section}/{}/{}",
        text::encode(region),
        text::encode(volume)
    )
}
