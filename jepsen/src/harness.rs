//! Real clusters, broken on purpose.
//!
//! - [`site`]: nodes, an S3 server, two mounts; [`hosts`]: where they run; [`mirror`]: a second region; [`nemesis`]: what breaks them
//! - [`programs`]: builds and clocks of nodes; [`failpoint`]: system calls at which they fail; [`metrics`]: what they count
//! - [`crew`]: threads that work meanwhile, and record what they do; [`workload`]: what that is
//! - [`run`]: all of it together, with a verdict; [`launch`]: its folder and namespaces; [`matrix`]: many runs

pub(crate) mod crew;
pub(crate) mod failpoint;
pub(crate) mod hosts;
pub(crate) mod launch;
pub(crate) mod matrix;
pub(crate) mod metrics;
pub(crate) mod mirror;
pub(crate) mod nemesis;
pub(crate) mod programs;
pub(crate) mod run;
pub(crate) mod site;
pub(crate) mod workload;
