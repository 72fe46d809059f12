//! Tells `heliofs sync` which volume and directory a prefix shows.

use bytes::Bytes;
use heliofs_vfs::fs::location::{KEY, Location};

use super::{Error, Objects};

impl Objects {
    /// The encoded [`Location`] that `key` asks for, or `None` for any other key.
    pub(crate) async fn location(&self, bucket: &str, key: &str) -> Result<Option<Bytes>, Error> {
        let Some(asked) = key.strip_prefix(KEY) else {
            return Ok(None);
        };
        let asked = asked.trim_matches('/');
        let mut prefix = asked;
        let directory = loop {
            if prefix.is_empty() {
                break self.bucket(bucket).await?;
            }
            match Box::pin(self.find(bucket, &format!("{prefix}/"))).await {
                Err(Error::NotFound) => prefix = prefix.rsplit_once('/').map_or("", |it| it.0),
                found => break found?.attr,
            }
        };
        let mut location = Box::pin(Location::of(&self.fs, directory.ino))
            .await
            .map_err(|errno| Error::Unavailable(format!("cannot locate the prefix: {errno}")))?;
        location.is_missing = prefix != asked;
        Ok(Some(location.to_bytes()))
    }
}
