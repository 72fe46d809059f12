//! The public paths of modules that have moved. Code in this crate uses their real paths.

pub(crate) mod top {
    pub use crate::cache::{coherence, meta_cache, nameless};
    pub use crate::deferral::directories as ahead;
    pub use crate::file::{handles, inode};
    pub use crate::upkeep::compact;
    #[doc(hidden)]
    pub use crate::{
        fs::adapter,
        recovery::{handoff, losses},
    };
}

pub(crate) mod write {
    pub use crate::deferral::staging as stage;
    pub use crate::file::buffer::{batches, budget, pieces, stored};
    pub use crate::recovery::{resume, staging};
}
