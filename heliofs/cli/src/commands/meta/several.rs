//! Nodes of several meta stores in one process. Each has its port, its directory and its threads; one that fails leaves the others
//! running, since their clusters have no part in it.

use std::collections::HashSet;

use futures::future::join_all;
use heliofs_proto::task::spawn_boxed;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::{Options, Resolved, serve, told_to_stop};
use crate::service::executor::{runtime, service_threads};
use crate::service::signals::Stop;
use crate::service::{log, service_manager};
use crate::show::failure::{Failure, Outcome, While};

/// A node for each file, under the file's name.
fn resolve(options: &Options) -> Outcome<Vec<(String, Resolved)>> {
    let (mut nodes, mut taken) = (Vec::new(), HashSet::new());
    for file in &options.config {
        let one = Options {
            config: vec![file.clone()],
            ..options.clone()
        };
        let node = one.resolve()?;
        let (config, metrics) = (&node.config, node.metrics);
        let addresses = metrics
            .into_iter()
            .chain([config.listen])
            .filter(|it| it.port() != 0);
        let mut own = addresses
            .map(|it| it.to_string())
            .chain([config.data_dir.display().to_string()]);
        if let Some(shared) = own.find(|it| !taken.insert(it.clone())) {
            return Err(Failure::usage(format!("two nodes would use {shared}"))
                .hint("set a different listen, metrics and data_dir in each file; flags apply to all nodes"));
        }
        let name = file.file_stem().unwrap_or_default();
        nodes.push((name.to_string_lossy().into_owned(), node));
    }
    Ok(nodes)
}

/// Until it is told to stop, or all nodes have failed. Errors: that of the first node that has one.
pub(super) fn run(options: &Options, json: bool) -> Outcome {
    let (nodes, init) = (resolve(options)?, options.init);
    runtime(1)?.block_on(async {
        let (mut signals, stop) = (Stop::catch()?, CancellationToken::new());
        let (mut starting, mut running) = (Vec::new(), Vec::new());
        for (name, node) in nodes {
            let ((ready, started), stop) = (oneshot::channel::<()>(), stop.clone());
            starting.push(started);
            let served = move |commits| {
                serve(
                    node,
                    commits,
                    init,
                    json,
                    || drop(ready),
                    stop.cancelled_owned(),
                )
            };
            running.push(tokio::task::spawn_blocking(|| on_own_threads(name, served)));
        }
        spawn_boxed(async {
            // Each has started, or failed to.
            join_all(starting).await;
            service_manager::tell(service_manager::READY);
        });
        spawn_boxed(async move {
            told_to_stop(&mut signals).await;
            stop.cancel();
        });
        let mut ended = join_all(running).await.into_iter();
        ended.try_for_each(|ended| ended.while_("run a node")?)
    })
}

fn named_runtime(name: String, threads: usize) -> Outcome<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .on_thread_start(move || log::name_store(&name))
        .enable_all()
        .build()
        .while_("start the executor")
}

fn on_own_threads<F: Future<Output = Outcome>>(
    name: String,
    node: impl FnOnce(Handle) -> F,
) -> Outcome {
    log::name_store(&name);
    let main = named_runtime(name.clone(), service_threads())?;
    let commits = named_runtime(name, 1)?;
    let ended = main.block_on(node(commits.handle().clone()));
    ended.inspect_err(|failure| {
        tracing::error!(
            why = failure.message(),
            "this node has stopped; the others keep running"
        )
    })
}
