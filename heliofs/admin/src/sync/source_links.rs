//! Keeps a run from deleting or replacing what a symbolic link in the source leads to.

use tokio::sync::OnceCell;

use super::filter::Filters;
use super::place::{Place, Trouble};

#[derive(Debug)]
pub(super) struct SourceLinks {
    /// `None`: the source is a single file.
    filters: Option<Filters>,
    /// The listing may reach a link only after its target. A walk ahead of it therefore finds all
    /// links, unless the run only adds files.
    walked: OnceCell<Result<(), String>>,
}

impl SourceLinks {
    pub(super) fn new(filters: Option<Filters>) -> Self {
        Self {
            filters,
            walked: OnceCell::new(),
        }
    }

    /// Fails if a link in `source` leads to the file `key` of `place`, which is about to be `changed`.
    pub(super) async fn check(
        &self,
        source: &Place,
        place: &Place,
        key: &str,
        changed: &str,
    ) -> Result<(), Trouble> {
        let (Some(filters), Some(from), Some(tree)) = (&self.filters, source.tree(), place.tree())
        else {
            return Ok(());
        };
        let walk = || async {
            let walked = source.find_links(filters).await;
            walked.map_err(|error| error.to_string())
        };
        let why = match self.walked.get_or_init(walk).await {
            Err(error) => format!("SRC may have a symbolic link to it: {error}"),
            Ok(()) => match from.link_to(tree, key).await? {
                None => return Ok(()),
                Some(link) => format!(
                    "the symbolic link {link} in SRC leads to it; run the command again once that \
                     link is gone"
                ),
            },
        };
        Err(Trouble::Failed(format!(
            "it is not {changed}, because {why}"
        )))
    }
}
