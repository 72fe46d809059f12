//! `heliofs evict`: ends the sessions of clients, after a confirmation.

use clap::Args;
use heliofs_admin::cluster::status::Mount;
use heliofs_admin::volume::evict::{self, Selector};
use heliofs_proto::ids::SessionId;

use crate::commands::destroy::confirm;
use crate::locate::connect::Access;
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::units::show_millis;
use crate::volume::print_result;

const EFFECT: &str = "\
These clients lose their locks and delegations, and removed files that only they have open are deleted.
Changes that they have not flushed are lost if they were made under a lock, or if another client
changes the same files first. A client that is still running continues with a new session.";

/// Which clients of which volume.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]/VOLUME
    #[arg(value_name = "META-URL")]
    url: String,
    /// The sessions to end, as `heliofs status` and `heliofs lsof` show them.
    #[arg(value_name = "SESSION", value_parser = parse_session, required_unless_present = "host")]
    sessions: Vec<SessionId>,
    /// Evict all of the volume's clients on this host. You can repeat it.
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,
    /// Do not ask for confirmation. The clients may lose changes that they have not flushed.
    #[arg(short, long)]
    yes: bool,
}

fn parse_session(text: &str) -> Result<SessionId, &'static str> {
    u64::from_str_radix(text, 16)
        .map(SessionId)
        .map_err(|_| "a session has 16 hexadecimal digits; use --host for a host name")
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let target = options.access.target(&options.url, None)?;
    let sessions = options.sessions.into_iter().map(Selector::Session);
    let hosts = options.host.into_iter().map(Selector::Host);
    let selectors: Vec<_> = sessions.chain(hosts).collect();
    let plan = evict::plan(&target, &selectors).await?;
    if !options.yes {
        let clients: Vec<_> = plan.clients().iter().map(describe).collect();
        let effect = format!("{}\n{EFFECT}", clients.join("\n"));
        let action = "an eviction can lose unflushed changes, so it";
        confirm(action, &effect, &target.volume)?;
    }
    let done = plan.execute().await?;
    if json {
        return print_result(&done);
    }
    for client in &done.evicted {
        output::line(format_args!("evicted {}", describe(client)))?;
    }
    Ok(())
}

fn describe(client: &Mount) -> String {
    let Mount {
        session,
        host,
        mount_point,
        opens,
        locks,
        ..
    } = client;
    if host.is_empty() && !client.connected {
        return format!("{session} (has not reconnected since the leader changed)");
    }
    format!(
        "{session} {host}:{mount_point} (open files: {opens}, locks: {locks}, heard {} ago)",
        show_millis(client.silent_ms)
    )
}
