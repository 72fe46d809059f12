//! The web console: in a browser, with limited tokens, across regions, and from `heliofs up`.

mod browser;
mod buckets;
mod chromium;
mod regions;
mod served;
mod tokens;
mod up;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind, command::Op};
use meta_client::{Session, SessionOptions, Token};

use crate::support::Cluster;

/// A session that calls itself a mount on `host`, so that a test needs no FUSE.
struct Client {
    session: Session,
    runtime: tokio::runtime::Runtime,
}

impl Client {
    fn attach(cluster: &Cluster, volume: &str, host: &str) -> Self {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let options = SessionOptions {
            volume: volume.to_owned(),
            host: host.to_owned(),
            mount_point: "/mnt".to_owned(),
            ..SessionOptions::default()
        };
        let token = Token::from_file(&cluster.token_file).unwrap();
        let cluster = meta_client::Cluster::from_url(&cluster.url().parse().unwrap(), token);
        let session = runtime.block_on(Session::attach(cluster, options)).unwrap();
        Self { session, runtime }
    }

    /// A file stays open.
    fn create(&self, parent: Ino, name: &str, kind: FileKind) -> Ino {
        let create = Op::Create(v1::Create {
            parent: parent.0,
            name: name.to_owned().into(),
            kind: kind.into(),
            mode: 0o755,
            exclusive: true,
            ..v1::Create::default()
        });
        let created = async {
            let reply = self.session.mutate(v1::Caller::default(), create).await?;
            let ino = Ino(reply.attr.unwrap().ino);
            if kind == FileKind::File {
                self.session.open(ino, 0, false).await?;
            }
            Ok::<_, meta_client::ClientError>(ino)
        };
        self.runtime.block_on(created).unwrap()
    }

    /// The path of its page.
    fn page(&self, cluster: &str, volume: &str) -> String {
        format!("/clients/{cluster}/{volume}/{:016x}", self.session.id().0)
    }
}
