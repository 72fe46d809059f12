//! Bugs on purpose, for the chaos harness to find. Only a build with the feature `planted` has any: the one that the environment
//! variable HELIOFS_PLANTED names.

/// A promise that is broken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// `unsynced-log`: a vote or an entry of the log is confirmed before it is on the disk.
    UnsyncedLog,
    /// `stale-reads`: a node that no longer leads answers reads.
    StaleReads,
    /// `forgotten-replies`: a repeated request takes effect again.
    ForgottenReplies,
    /// `double-locks`: a lock is granted to two.
    DoubleLocks,
    /// `unchecked-pages`: what the bucket returns is taken as it is.
    UncheckedPages,
    /// `early-answers`: fsync ends before anything is stored.
    EarlyAnswers,
    /// `dropped-notices`: the kernel is not told what other mounts change.
    DroppedNotices,
    /// `replayed-twice`: a mirror applies an entry that it has already.
    ReplayedTwice,
    /// `early-deletions`: objects are deleted that a mirror still needs.
    EarlyDeletions,
    /// `ignored-epoch`: a source deletes from a bucket that a promoted mirror has taken over.
    IgnoredEpoch,
}

impl Bug {
    /// Whether this process has it.
    #[cfg(not(feature = "planted"))]
    pub const fn is_planted(self) -> bool {
        false
    }

    /// Whether this process has it.
    #[cfg(feature = "planted")]
    pub fn is_planted(self) -> bool {
        static PLANTED: std::sync::LazyLock<Option<String>> =
            std::sync::LazyLock::new(|| std::env::var("HELIOFS_PLANTED").ok());
        PLANTED.as_deref() == Some(self.name())
    }

    #[cfg(feature = "planted")]
    fn name(self) -> &'static str {
        match self {
            Self::UnsyncedLog => "unsynced-log",
            Self::StaleReads => "stale-reads",
            Self::ForgottenReplies => "forgotten-replies",
            Self::DoubleLocks => "double-locks",
            Self::UncheckedPages => "unchecked-pages",
            Self::EarlyAnswers => "early-answers",
            Self::DroppedNotices => "dropped-notices",
            Self::ReplayedTwice => "replayed-twice",
            Self::EarlyDeletions => "early-deletions",
            Self::IgnoredEpoch => "ignored-epoch",
        }
    }
}
