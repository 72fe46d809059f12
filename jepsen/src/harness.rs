//! Real clusters, broken on purpose.
//!
//! - [`site`]: nodes, an S3 server, two mounts; [`hosts`]: where they run; [`mirror`]: a second region; [`nemesis`]: what breaks them
//! - [`profile`]: the features of a run, which [`volume`], [`proxies`], [`gateway`] and [`user`] set up; [`probe`]: whether all of it works
//! - [`mode`]: whether the mounts defer
//! - [`secrets`]: credentials, including [`tokens`] and [`certificates`]
//! - [`programs`]: builds and clocks of nodes; [`failpoint`]: system calls at which they fail; [`metrics`]: what they count
//! - [`crew`]: threads that work meanwhile, and record what they do; [`workload`]: what that is
//! - [`run`]: all of it together, with a verdict; [`launch`]: its folder and namespaces; [`matrix`]: many runs

pub(crate) mod certificates;
pub(crate) mod crew;
pub(crate) mod failpoint;
pub(crate) mod gateway;
pub(crate) mod hosts;
pub(crate) mod launch;
pub(crate) mod matrix;
pub(crate) mod metrics;
pub(crate) mod mirror;
pub(crate) mod mode;
pub(crate) mod nemesis;
pub(crate) mod probe;
pub(crate) mod profile;
pub(crate) mod programs;
pub(crate) mod proxies;
pub(crate) mod run;
pub(crate) mod secrets;
pub(crate) mod site;
pub(crate) mod tokens;
pub(crate) mod user;
pub(crate) mod volume;
pub(crate) mod workload;
