//! Lists all extents of a file.

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::Extent;
use heliofs_sdk::Result;
use meta_client::Session;

/// Extents per request.
const EXTENTS_PAGE: u32 = 1000;

/// Returns the extents of the file `ino`, ordered by offset.
pub async fn all_extents(session: &Session, ino: Ino) -> Result<Vec<Extent>> {
    let mut extents = Vec::new();
    let mut offset = 0;
    loop {
        let (page, _) = session
            .get_extents(ino, offset, u64::MAX - offset, EXTENTS_PAGE)
            .await?;
        extents.extend(page.extents);
        if page.complete_to == u64::MAX || page.complete_to <= offset {
            return Ok(extents);
        }
        offset = page.complete_to;
    }
}
