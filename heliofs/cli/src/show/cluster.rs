//! The table of nodes and the problems that `status` and `raft status` print.

use heliofs_admin::cluster::nodes::{Node, Nodes};
use heliofs_admin::health::Problem;

use crate::show::failure::Outcome;
use crate::show::{output, units};

/// The table of nodes.
pub(crate) fn print_nodes(nodes: &Nodes) -> Outcome {
    let mut table = output::table([
        "node", "address", "role", "term", "log", "applied", "snapshot", "behind", "heard",
    ]);
    for node in &nodes.nodes {
        match node {
            Node::Responding(state) => {
                let role = match (&state.fatal, state.voter) {
                    (Some(fatal), _) => format!("stopped: {fatal}"),
                    _ if state.short_of_room => format!("{}, disk nearly full", state.role),
                    (_, Some(false)) => "learner".to_owned(),
                    _ => state.role.clone(),
                };
                let heard = match state.heard_ms_ago {
                    // The leader does not write to itself.
                    Some(millis) if state.role != "leader" => {
                        format!("{} ago", units::show_millis(millis))
                    }
                    _ => "-".to_owned(),
                };
                table.add_row([
                    state.node.to_string(),
                    state.address.clone(),
                    role,
                    state.term.to_string(),
                    state.last_log_index.to_string(),
                    state.applied_index.to_string(),
                    state.snapshot_index.to_string(),
                    state
                        .entries_behind
                        .map_or("-".to_owned(), |it| it.to_string()),
                    heard,
                ]);
            }
            Node::Unreachable {
                address,
                cause,
                node,
                ..
            } => {
                let id = node.map_or("?".to_owned(), |id| id.to_string());
                table.add_row([id, address.clone(), format!("unreachable: {cause}")]);
            }
        }
    }
    output::print_table(&table)?;
    if nodes.leader.is_none() {
        output::line(match nodes.responding().any(|it| it.role == "unformed") {
            true => "no cluster yet: `heliofs raft init` forms one, `heliofs raft add` adds nodes",
            false => "no leader",
        })?;
    }
    Ok(())
}

/// A problem with its commands, in several lines.
pub(crate) fn show_problem(problem: &Problem) -> String {
    let mut lines = vec![
        format!("{}: {}", problem.level.name(), problem.title),
        problem.detail.clone(),
    ];
    lines.extend(
        problem
            .commands
            .iter()
            .map(|it| format!("{}: {}", it.purpose, it.line)),
    );
    lines.join("\n  ")
}
