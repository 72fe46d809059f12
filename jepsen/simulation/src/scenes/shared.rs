//! Mounts that create files in one directory miss no name and lose no file.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::try_join_all;
use heliofs_vfs::{Errno, FsResult};

use super::{content, elect, mount, save};
use crate::cluster::Cluster;
use crate::invariants::{broken, closes, losses};
use crate::machine::pause;
use crate::mount::Mount;

/// What each mount does.
const STEPS: usize = 250;

/// The directory as the programs know it.
struct Shared {
    place: u64,
    /// The names that were acknowledged and stay, in that order.
    names: RefCell<Vec<String>>,
    /// The names that were removed or renamed.
    gone: RefCell<Vec<String>>,
    /// The files that have their own name as content.
    written: RefCell<Vec<String>>,
    /// The next name that every mount tries to create.
    contested: Cell<usize>,
}

fn recent(names: &RefCell<Vec<String>>) -> Option<String> {
    let names = names.borrow();
    let back = rand::random_range(0..[3, 50][rand::random_range(0..2)]);
    names.iter().nth_back(back).cloned()
}

impl Shared {
    async fn work(&self, mount: &Mount, who: usize) -> FsResult<()> {
        // Removals and renames use files that were created long before.
        let mut spare: Vec<String> = Vec::new();
        for step in 0..STEPS {
            let name = format!("{who}-{step}");
            match rand::random_range(0..100) {
                0..3 if !spare.is_empty() => self.take_away(mount, spare.remove(0), name).await?,
                3..10 => {
                    mount.open(self.place, &name, true).await?.close().await?;
                    spare.push(name);
                }
                10..20 => self.look(mount).await?,
                20..23 => self.write(mount, name).await?,
                23..28 => {
                    let number = self.contested.get();
                    let name = format!("contested-{number}");
                    mount.open(self.place, &name, true).await?.close().await?;
                    self.contested.set(number + rand::random_range(0..2));
                    self.names.borrow_mut().push(name);
                }
                _ => {
                    mount.open(self.place, &name, true).await?.close().await?;
                    self.names.borrow_mut().push(name);
                }
            }
            pause(0..2).await;
        }
        self.names.borrow_mut().extend(spare);
        mount.sync_directory(self.place).await
    }

    async fn write(&self, mount: &Mount, name: String) -> FsResult<()> {
        save(mount, self.place, &name, name.as_bytes()).await?;
        self.names.borrow_mut().push(name.clone());
        self.written.borrow_mut().push(name);
        Ok(())
    }

    async fn take_away(&self, mount: &Mount, old: String, new: String) -> FsResult<()> {
        if rand::random_ratio(1, 3) {
            mount.unlink(self.place, &old).await?;
        } else {
            mount.rename(self.place, &old, &new).await?;
            self.names.borrow_mut().push(new);
        }
        self.gone.borrow_mut().push(old);
        Ok(())
    }

    /// Checks what any mount had been told before this call began.
    async fn look(&self, mount: &Mount) -> FsResult<()> {
        if let Some(name) = recent(&self.names) {
            match mount.find(self.place, &name).await {
                Err(Errno::NOENT) => broken("histories", format!("{name} is not found")),
                found => drop(found?),
            }
        }
        if let Some(name) = recent(&self.gone).filter(|_| rand::random_ratio(1, 4))
            && mount.find(self.place, &name).await.is_ok()
        {
            broken("histories", format!("{name} is still found"));
        }
        if let Some(name) = recent(&self.written).filter(|_| rand::random_ratio(1, 4)) {
            closes::check(
                &name,
                name.as_bytes(),
                content(mount, self.place, &name).await,
            );
        }
        Ok(())
    }
}

pub(super) async fn shared_creates(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let c = mount(cluster, "c").await;
    let mounts = &[a, b, &c][..rand::random_range(2..4)];
    let shared = Shared {
        place: a.directory("shared").await?,
        names: RefCell::default(),
        gone: RefCell::default(),
        written: RefCell::default(),
        contested: Cell::new(0),
    };
    // None of these lasts long enough for a delegation to be revoked.
    let faults = async {
        for _ in 0..rand::random_range(0..3) {
            pause(0..3_000).await;
            let link = &mounts[rand::random_range(0..mounts.len())].link;
            match rand::random_range(0..3) {
                0 if cluster.leader().is_some() => elect(cluster),
                1 => link.reset(),
                _ => {
                    link.set(rand::random(), false);
                    pause(0..2_000).await;
                    link.set(true, true);
                }
            }
        }
        Ok(())
    };
    let work = (0..).zip(mounts).map(|(who, it)| shared.work(it, who));
    tokio::try_join!(try_join_all(work), faults)?;

    let expected = BTreeSet::from_iter(shared.names.take());
    for mount in mounts {
        let listed = mount.list(shared.place).await?;
        let wrong: Vec<_> = listed.symmetric_difference(&expected).collect();
        if !wrong.is_empty() {
            broken("listings", format!("these are missing or extra: {wrong:?}"));
        }
        losses::check_none(mount);
    }
    for name in shared.written.take() {
        closes::check(
            &name,
            name.as_bytes(),
            content(&c, shared.place, &name).await,
        );
    }
    Ok(())
}
