//! The copier that fills a mirror's replica bucket.

use heliofs_proto::v1::CopyTask;
use mirror_sync::copy::{Buckets, copy_one};

use super::{UUID, VOLUME, object, open, path, populate};
use crate::server::Server;
use crate::table::{Failure, Outcome, Row, ensure};

async fn setup(server: &Server) -> Outcome {
    populate(server, "source", &[1, 2, 3]).await?;
    server.insert(&path("own", 2), "damaged");
    populate(server, "own", &[3]).await
}

#[test]
fn a_copier_stores_missing_and_damaged_segments_and_quarantines_none() {
    let row = Row::changing(&[
        "+own/vol/01/0000000000000001",
        "~own/vol/02/0000000000000002",
    ]);
    row.check(setup, async |server| {
        let buckets = Buckets {
            volume: VOLUME,
            own: open(server, "own")?,
            second: open(server, "source")?,
            own_uuid: UUID.to_owned(),
            second_uuid: UUID.to_owned(),
            second_recorded: true,
        };
        for segment in 1..=3 {
            let object = object(segment);
            let task = CopyTask {
                segment,
                length: object.len() as u64,
                checksum: crc32fast::hash(&object),
                look: segment != 2,
                ..CopyTask::default()
            };
            copy_one(&buckets, &task).await?.map_err(Failure::wrong)?;
            let is_stored = server.objects().get(&path("own", segment)) == Some(&object);
            ensure(is_stored, "a segment counts as copied, but is not")?;
        }
        Ok(())
    });
}
