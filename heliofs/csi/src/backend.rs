//! [`Backend`]: a session with one heliofs volume, for the duration of a call.

use std::io::Write;

use bytes::Bytes;
use futures::future::join_all;
use heliofs_admin::volume::lookup;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1::{self, Attr, FileKind, command::Op};
use heliofs_sdk::internal::{Connected, Target, cluster_options, token_for_each, units};
use meta_client::{ClientError, Cluster, Session};
use tempfile::NamedTempFile;
use tonic::Status;

use crate::credentials::{CA, Credentials};
use crate::status::{Outcome, internal, status};
use crate::volume_id::VolumeId;

pub(crate) struct Backend {
    pub(crate) session: Session,
    target: Target,
    volume: v1::Volume,
    /// The TLS client reads its CA from a file for as long as it lives.
    _ca: Option<NamedTempFile>,
}

impl Backend {
    /// Connects to `volume`. Of several clusters, it uses the one that writes the volume.
    pub(crate) async fn open(credentials: &Credentials, volume: &str) -> Outcome<Self> {
        let urls = credentials.urls(volume)?;
        let tokens = token_for_each(credentials.tokens()?, urls.len()).map_err(status)?;
        let ca = credentials.get(CA).map(|pem| {
            let mut file = NamedTempFile::new()?;
            file.write_all(pem.as_bytes()).map(|()| file)
        });
        let ca = ca.transpose().map_err(internal("store the CA"))?;
        let options =
            cluster_options(ca.as_ref().map(|it| it.path().to_owned())).map_err(status)?;
        let mut targets = Vec::new();
        for (url, token) in urls.into_iter().zip(tokens) {
            let cluster = Cluster::new(url.peers.clone(), token, options.clone());
            let target = Connected { url, cluster }.target(None).map_err(status)?;
            targets.push(target.located());
        }
        let mut targets = join_all(targets).await;
        let regions: Vec<_> = targets.iter().map(Target::region).collect();
        let target = targets.swap_remove(meta_client::newest(&regions).await.map_err(status)?);
        let volume = lookup::find(&target.cluster, volume)
            .await
            .map_err(status)?;
        let read_only = volume.mirror.is_some() || volume.read_only || !volume.fenced.is_empty();
        Ok(Self {
            session: target.session(read_only).await.map_err(status)?,
            target,
            volume,
            _ca: ca,
        })
    }

    /// Ends the session, and passes on the result of the work that was done with it.
    pub(crate) async fn close<T>(self, outcome: Outcome<T>) -> Outcome<T> {
        self.session.detach().await;
        outcome
    }

    /// Why no token can change the volume in this cluster, if that is so.
    pub(crate) fn read_only_reason(&self) -> Option<String> {
        let v1::Volume { name, fenced, .. } = &self.volume;
        match &self.volume.mirror {
            Some(mirror) if mirror.drill => Some(format!("{name} is a read-only drill copy")),
            Some(mirror) => Some(format!(
                "{name} is a read-only mirror of {}",
                mirror.source_url()
            )),
            None => (!fenced.is_empty()).then(|| format!("{name} is read-only: {fenced}")),
        }
    }

    pub(crate) fn token_is_read_only(&self) -> bool {
        self.volume.read_only
    }

    /// Fails unless the volume can be changed here. `doing` reads "cannot {doing}".
    pub(crate) fn require_writable(&self, doing: &str) -> Outcome {
        match self.read_only_reason() {
            Some(why) => Err(Status::failed_precondition(format!(
                "cannot {doing}: {why}; do this at the source, or promote this cluster"
            ))),
            None if self.token_is_read_only() => Err(Status::permission_denied(format!(
                "cannot {doing}: the access token is read-only"
            ))),
            None => Ok(()),
        }
    }

    /// Applies a change as root.
    pub(crate) async fn change(&self, op: Op) -> Result<v1::Reply, ClientError> {
        self.session.mutate(v1::Caller::default(), op).await
    }

    /// The subdirectory `name` of `parent`. It never follows a symbolic link, because a pod may
    /// have put one there.
    pub(crate) async fn subdirectory(&self, parent: u64, name: &str) -> Outcome<Option<Attr>> {
        let found = self.session.try_lookup(Ino(parent), bytes(name)).await;
        match found.map_err(status)?.0 {
            Some(attr) if attr.kind() != FileKind::Directory => Err(Status::failed_precondition(
                format!("`{name}` is not a directory, and symbolic links are not followed"),
            )),
            found => Ok(found),
        }
    }

    /// The inode of the directory at `path`, if it exists.
    pub(crate) async fn find(&self, path: &[String]) -> Outcome<Option<u64>> {
        let mut ino = Ino::ROOT.0;
        for name in path {
            match self.subdirectory(ino, name).await? {
                Some(attr) => ino = attr.ino,
                None => return Ok(None),
            }
        }
        Ok(Some(ino))
    }

    /// The inode of the volume's directory. At a mirror, the error tells how far behind it is.
    pub(crate) async fn require(&self, id: &VolumeId) -> Outcome<u64> {
        if let Some(ino) = self.find(&id.path).await? {
            return Ok(ino);
        }
        let missing = format!(
            "the directory {} does not exist in {}",
            id.directory(),
            id.volume
        );
        let Some(mirror) = &self.volume.mirror else {
            return Err(Status::not_found(missing));
        };
        let report = self.target.cluster.mirror_status(Some(&id.volume)).await;
        let progress = match report.as_deref() {
            Ok([report]) => format!("its lag is {}", units::show_millis(report.lag_ms)),
            // A directory token may not ask for the lag, and neither may a volume token on nodes
            // of earlier releases.
            _ => {
                let position = Position::from(self.volume.position.unwrap_or_default());
                format!("it has applied position {position}")
            }
        };
        Err(Status::not_found(format!(
            "{missing}, which is a mirror of {} ({progress}); create the directory at the \
             source, or wait for the mirror",
            mirror.source_url()
        )))
    }
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
