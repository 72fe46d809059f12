//! Access tokens with the least privilege for each kind of client, valid in all regions.

use std::path::PathBuf;

use super::probe::eventually;
use super::secrets::{must, operate, write_secret};
use super::site::VOLUME;
use crate::support::{Cluster, scratch};

/// Who uses a token.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    /// Writable mounts, mirror workers, the gateway and the harness's own clients.
    Writer,
    /// Mounts of mirrors, and `mirror wait`.
    Reader,
    Proxy,
    /// The nodes of mirrors.
    Replication,
}

impl Role {
    const ALL: [Self; 4] = [Self::Writer, Self::Reader, Self::Proxy, Self::Replication];

    fn name(self) -> &'static str {
        match self {
            Self::Writer => "writer",
            Self::Reader => "reader",
            Self::Proxy => "proxy",
            Self::Replication => "replication",
        }
    }

    /// The arguments of `admin create token`.
    fn rights(self) -> String {
        match self {
            Self::Writer => VOLUME.to_owned(),
            Self::Reader => format!("{VOLUME} --read-only"),
            Self::Proxy => "--for proxy".to_owned(),
            Self::Replication => format!("{VOLUME} --for replication"),
        }
    }
}

/// Each rotation begins a generation, whose number is part of the tokens' names.
pub(crate) struct Tokens {
    directory: tempfile::TempDir,
    generation: u32,
}

impl Tokens {
    pub(crate) fn new() -> Self {
        Self {
            directory: scratch(),
            generation: 0,
        }
    }

    /// The file that clients read. It always holds the current token.
    pub(crate) fn file(&self, role: Role) -> PathBuf {
        self.directory.path().join(role.name())
    }

    /// The name of a token, and a file that keeps its text after a rotation.
    fn named(&self, role: Role, generation: u32) -> (String, PathBuf) {
        let name = format!("{}-{generation}", role.name());
        let file = self.directory.path().join(&name);
        (name, file)
    }

    /// Creates this generation's tokens in all regions, and then gives them to the clients.
    pub(crate) fn issue(&self, source: &Cluster, mirrors: &[&Cluster]) {
        let texts = Role::ALL.map(|role| {
            let (name, file) = self.named(role, self.generation);
            let text = create(source, &name, &role.rights());
            write_secret(&file, &text);
            (role, text)
        });
        mirrors.iter().for_each(|mirror| self.register(mirror));
        for (role, text) in texts {
            write_secret(&self.file(role), &text);
        }
    }

    /// Makes this generation's tokens valid in another region, which must have the volume.
    pub(crate) fn register(&self, mirror: &Cluster) {
        for role in Role::ALL {
            let (name, file) = self.named(role, self.generation);
            let arguments = format!("{} --secret-file {}", role.rights(), file.display());
            create(mirror, &name, &arguments);
        }
    }

    /// Gives the nodes a secret that no other cluster knows, and revokes their previous one.
    pub(crate) fn replace_cluster_secret(&self, cluster: &Cluster) {
        let listed = must(cluster, &format!("admin list token {}", cluster.url())).out;
        let previous = self
            .generation
            .checked_sub(1)
            .map(|it| format!("nodes-{it}"));
        let previous = previous.filter(|name| listed.contains(name));
        let previous = previous.as_deref().unwrap_or("cluster-secret");
        let text = create(
            cluster,
            &format!("nodes-{}", self.generation),
            "--for admin",
        );
        write_secret(&cluster.token_file, &text);
        // The cluster rejects the deletion until every node has read the file.
        eventually("revoking the nodes' secret", || delete(cluster, previous));
    }

    /// Begins a generation. The clients' old tokens stay valid until [`Self::revoke_previous`].
    pub(crate) fn rotate(&mut self, source: &Cluster, mirrors: &[&Cluster]) {
        self.generation += 1;
        self.issue(source, mirrors);
        for cluster in [&source].into_iter().chain(mirrors) {
            self.replace_cluster_secret(cluster);
        }
    }

    /// Deletes the previous generation's tokens, and checks that the cluster then rejects them.
    pub(crate) fn revoke_previous(&self, cluster: &Cluster) {
        for role in Role::ALL {
            let (name, file) = self.named(role, self.generation - 1);
            let url = cluster.volume_url(VOLUME);
            let request = format!("config {url} --token-file {}", file.display());
            must(cluster, &request);
            eventually("revoking a token", || delete(cluster, &name));
            eventually("rejecting a revoked token", || {
                match operate(cluster, &request) {
                    Ok(_) => panic!("{url} accepts the revoked token {name}"),
                    Err(why) if why.contains("rejected the token") => Ok(()),
                    Err(why) => Err(why),
                }
            });
        }
    }
}

/// Returns the new token's text.
fn create(cluster: &Cluster, name: &str, arguments: &str) -> String {
    let url = cluster.url();
    must(
        cluster,
        &format!("admin create token {url} {arguments} --name {name}"),
    )
    .out
}

/// It may be repeated after an attempt whose outcome is unknown.
fn delete(cluster: &Cluster, name: &str) -> Result<(), String> {
    let command = format!("admin delete token {} {name}", cluster.url());
    match operate(cluster, &command) {
        Err(why) if !why.contains(&format!("there is no token `{name}`")) => Err(why),
        Ok(_) | Err(_) => Ok(()),
    }
}
