//! Profiles: which features of heliofs a run enables.

use std::collections::BTreeSet;
use std::fmt;

use clap::ValueEnum;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

/// A named choice of features.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Profile {
    /// Only what the workloads and nemeses need.
    #[default]
    Basic,
    /// Every feature that `jepsen list` shows.
    Production,
    /// Each feature with a probability of one half, chosen from the seed.
    Random,
}

/// An optional part of a deployment. `jepsen list` prints these comments.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Feature {
    /// Nodes, proxies and the gateway require TLS.
    Tls,
    /// Each cluster has its own secret, and each kind of client has a limited token.
    Tokens,
    /// Mirrors and read-only tokens get bucket credentials that cannot write.
    ReadOnlyCredentials,
    /// Nodes encrypt the credentials on their disks.
    SealedSecrets,
    /// The volume is encrypted with a passphrase.
    Encryption,
    /// Objects are compressed: with zstd for odd seeds and lz4 for even ones.
    Compression,
    /// Removed files stay in the trash.
    Trash,
    /// The workloads are charged to a directory quota and a user quota.
    Quotas,
    /// A fence store decides which region may write.
    FenceStore,
    /// Two mirror regions follow the source.
    TwoMirrors,
    /// Mounts use a group of three proxies with writeback.
    Proxies,
    /// An S3 gateway serves the volume.
    Gateway,
    /// Workloads access files as an unprivileged user.
    NonRoot,
    /// The volume has a backup, with a retention period so short that objects expire within a run.
    Backup,
}

/// The features of one run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Features(BTreeSet<Feature>);

impl Profile {
    pub(crate) fn features(self, seed: u64) -> Features {
        // The faults are drawn from `seed` itself, and must not correlate with the features.
        let mut random = StdRng::seed_from_u64(!seed);
        let all = Feature::value_variants().iter().copied();
        let chosen = all.filter(|_| match self {
            Self::Basic => false,
            Self::Production => true,
            Self::Random => random.random(),
        });
        Features(chosen.collect())
    }
}

impl Features {
    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.0.contains(&feature)
    }

    /// The given command-line flags if the feature is enabled, and none otherwise.
    pub(crate) fn flags(&self, feature: Feature, flags: impl Into<String>) -> String {
        match self.has(feature) {
            true => flags.into(),
            false => String::new(),
        }
    }
}

fn name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value().expect("no variant is skipped");
    value.get_name().to_owned()
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&name(self))
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(name).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_random_seeds_run_with_and_without_each_feature() {
        let choose = || (1..=10).map(|seed| Profile::Random.features(seed));
        assert!(choose().eq(choose()));
        for feature in Feature::value_variants() {
            let enabled = choose().filter(|it| it.has(*feature)).count();
            assert!((1..10).contains(&enabled), "{feature:?}: {enabled}");
        }
    }
}
