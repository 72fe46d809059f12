//! `heliofs init systemd`: the settings of a node, a proxy or a gateway, for the units that packages ship.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::slice;

use clap::{Args, Parser, Subcommand};
use heliofs_sdk::internal::whole_file::PRIVATE;
use meta_client::url::{parse_list, parse_peer};

use super::creds::TOKEN;
use super::place::{Place, parse_name};
use super::{Report, variables};
use crate::cli::Cli;
use crate::service::listen::Listen;
use crate::show::failure::{Failure, Outcome, While};

/// A node's settings as packages ship them.
pub(super) const SETTINGS: &str = include_str!("../../../../../packaging/etc/node.toml");

/// What a node is called unless it is told: packages ship settings for it.
const NODE: &str = "node";

/// The variable without which neither a proxy nor a gateway starts.
const VOLUMES: &str = "VOLUMES";

/// Where packages and `install.sh` put units.
const SHIPPED: [&str; 3] = [
    "/usr/lib/systemd/system",
    "/usr/local/lib/systemd/system",
    "/lib/systemd/system",
];

/// A unit, by its name and as packages ship it.
type Unit = (&'static str, &'static str);

pub(super) const NODE_UNIT: Unit = (
    "heliofs-meta@.service",
    include_str!("../../../../../packaging/systemd/heliofs-meta@.service"),
);

/// A service whose settings are variables in /etc/heliofs/NAME.env.
pub(super) struct Service {
    /// Its command, a part of its unit's name, and what one is called unless it is told.
    pub(super) name: &'static str,
    unit: Unit,
    /// What `heliofs init systemd` is given at least.
    example: &'static str,
}

pub(super) const PROXY: Service = Service {
    name: "proxy",
    unit: (
        "heliofs-proxy@.service",
        include_str!("../../../../../packaging/systemd/heliofs-proxy@.service"),
    ),
    example: "helio://HOST/VOLUME --bind-addr ADDRESS:7880",
};

pub(super) const GATEWAY: Service = Service {
    name: "gateway",
    unit: (
        "heliofs-gateway@.service",
        include_str!("../../../../../packaging/systemd/heliofs-gateway@.service"),
    ),
    example: "helio://HOST/VOLUME ADDRESS:9000",
};

/// Which service.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Set up a metadata node.
    Meta(Node),
    /// Set up a member of a proxy group.
    Proxy(Proxy),
    /// Set up an S3 and Swift gateway.
    Gateway(Gateway),
}

/// A node's settings; the file has room for more.
#[derive(Args)]
pub(crate) struct Node {
    /// The node's ID in its cluster. It must not be 0, and must never be reused with another disk.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
    /// This machine's address in the cluster's network: HOST[:PORT] or :PORT [default:
    /// 127.0.0.1:7870, reachable from this machine only].
    #[arg(long, value_name = "ADDR")]
    listen: Option<Listen>,
    /// The address at which clients and other nodes reach this node [default: --listen].
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// The instance name. The unit is heliofs-meta@NAME, and its configuration is
    /// /etc/heliofs/NAME.toml.
    #[arg(long, value_parser = parse_name, default_value = NODE)]
    name: String,
    #[command(flatten)]
    place: Place,
}

/// What a proxy is started with.
#[derive(Args)]
pub(crate) struct Proxy {
    /// The volumes to serve: helio://HOST[,HOST…]/NAME.
    #[arg(value_name = "META-URL", required = true)]
    volumes: Vec<String>,
    /// The address to listen on for mounts.
    #[arg(long, value_name = "ADDR")]
    bind_addr: SocketAddr,
    #[command(flatten)]
    of_each: OfEach,
}

/// What a gateway is started with.
#[derive(Args)]
pub(crate) struct Gateway {
    /// The volume: helio://HOST[,HOST…]/NAME.
    #[arg(value_name = "META-URL")]
    volume: String,
    /// The address to listen on for S3 and Swift requests.
    #[arg(value_name = "ADDR", default_value = "127.0.0.1:9000")]
    address: SocketAddr,
    #[command(flatten)]
    of_each: OfEach,
}

/// What proxies and gateways have in common.
#[derive(Args)]
struct OfEach {
    /// The cache directory. The user heliofs must be able to write to it [default:
    /// /var/cache/heliofs-SERVICE].
    #[arg(long, value_name = "DIR")]
    disk_folder: Option<PathBuf>,
    /// The instance name. The unit is heliofs-SERVICE@NAME, and its configuration is
    /// /etc/heliofs/NAME.env [default: the service's name].
    #[arg(long, value_parser = parse_name)]
    name: Option<String>,
    #[command(flatten)]
    place: Place,
    /// Additional flags for the service.
    #[arg(last = true, value_name = "FLAGS")]
    more: Vec<String>,
}

pub(super) fn run(command: &Command) -> Outcome<Report> {
    match command {
        Command::Meta(node) => node.write(),
        Command::Proxy(proxy) => proxy.write(),
        Command::Gateway(gateway) => gateway.write(),
    }
}

/// Writes a unit if no package has.
pub(super) fn put_unit(place: &Place, (name, text): Unit, report: &mut Report) -> Outcome {
    let is_shipped = |folder: &&str| place.at(folder).join(name).exists();
    if SHIPPED.iter().any(is_shipped) {
        return Ok(());
    }
    let program = place.program(report)?;
    let text = text.replace("/usr/bin/heliofs", program);
    let path = format!("/etc/systemd/system/{name}");
    place.put(&path, text.as_bytes(), report)
}

impl Node {
    /// The shipped settings with this node's, comments included.
    fn settings(&self) -> Outcome<String> {
        let mut text = SETTINGS.replacen("@node", &format!("@{}", self.name), 1);
        let mut set = |name: &str, value: String| {
            let lines = text.lines().map(|line| {
                let is_it = line
                    .trim_start_matches('#')
                    .starts_with(&format!("{name} = "));
                match is_it {
                    true => format!("{name} = {value}\n"),
                    false => format!("{line}\n"),
                }
            });
            text = lines.collect();
        };
        set("id", self.id.to_string());
        set("data_dir", format!("\"/var/lib/heliofs/{}\"", self.name));
        if let Some(listen) = &self.listen {
            set("listen", format!("\"{listen}\""));
        }
        if let Some(advertise) = &self.advertise {
            set("advertise", format!("\"{}\"", parse_peer(advertise)?));
        }
        Ok(text)
    }

    fn write(&self) -> Outcome<Report> {
        let (place, mut report) = (&self.place, Report::default());
        let path = format!("/etc/heliofs/{}.toml", self.name);
        let settings = self.settings()?;
        let found = place.read(&path)?;
        // Nobody has changed what a package put there.
        match found.as_deref() == Some(SETTINGS.as_bytes()) {
            true => place.replace(&path, settings.as_bytes(), 0o644, None, &mut report)?,
            false => place.put(&path, settings.as_bytes(), &mut report)?,
        }
        put_unit(place, NODE_UNIT, &mut report)?;
        place.service_user()?;
        if place.read(TOKEN)?.is_none() {
            let creds = format!("heliofs init creds meta{}", place.flag());
            report.next.push(creds);
        }
        let unit = format!("heliofs-meta@{}", self.name);
        report.next.push(place.enable(&unit));
        let address = self
            .listen
            .as_ref()
            .map_or("127.0.0.1".to_owned(), |it| it.to_string());
        report.next.push(format!(
            "heliofs raft init helio://{address}   # on the first node only; add the others with heliofs raft add"
        ));
        Ok(report)
    }
}

/// What is left to do for a node once its token is there.
pub(super) fn next_of_node(place: &Place) -> Outcome<String> {
    let settings = place.read(&format!("/etc/heliofs/{NODE}.toml"))?;
    let is_set = settings.is_some_and(|found| found != SETTINGS.as_bytes());
    Ok(match is_set {
        true => place.enable(&format!("heliofs-meta@{NODE}")),
        false => format!(
            "heliofs init systemd meta --id N --listen ADDRESS:7870{}",
            place.flag()
        ),
    })
}

/// Sets variables of a proxy; its settings as they are then.
pub(super) fn set_variables(
    place: &Place,
    name: &str,
    variables: &[(&'static str, String)],
    report: &mut Report,
) -> Outcome<String> {
    let path = format!("/etc/heliofs/{name}.env");
    let found = place.read(&path)?.unwrap_or_default();
    let shown = place.at(&path);
    let found = String::from_utf8(found).while_(format_args!("read {}", shown.display()))?;
    let text = variables::set(&found, variables, place.may_replace()).map_err(|name| {
        Failure::new(format!("{} sets a different {name}", shown.display()))
            .hint("--force replaces it; --name NAME sets up another proxy on this machine")
    })?;
    place.replace(&path, text.as_bytes(), PRIVATE, None, report)?;
    Ok(text)
}

impl Proxy {
    fn write(&self) -> Outcome<Report> {
        for volume in &self.volumes {
            for url in parse_list(volume)? {
                url.require_volume()?;
            }
        }
        let address = self.bind_addr.to_string();
        let typed = ["--bind-addr", &address].map(str::to_owned);
        let typed = typed.into_iter().chain(self.volumes.clone());
        PROXY.check(typed, &self.of_each.more)?;
        PROXY.write(&self.volumes, self.bind_addr, &self.of_each)
    }
}

impl Gateway {
    fn write(&self) -> Outcome<Report> {
        for url in parse_list(&self.volume)? {
            url.require_volume()?;
        }
        let typed = [self.volume.clone(), self.address.to_string()];
        GATEWAY.check(typed.into_iter(), &self.of_each.more)?;
        GATEWAY.write(slice::from_ref(&self.volume), self.address, &self.of_each)
    }
}

impl Service {
    /// Looks at all flags as the service will.
    fn check(&self, typed: impl Iterator<Item = String>, more: &[String]) -> Outcome {
        // The unit has them in one variable, and systemd takes that apart.
        let broken = |word: &&String| word.contains([' ', '\t', '\n', '"', '\'', '\\']);
        if let Some(word) = more.iter().find(broken) {
            return Err(
                Failure::usage(format!("`{word}` contains whitespace or quotes")).hint(
                    "the systemd unit cannot pass these characters; choose another file name",
                ),
            );
        }
        let command = ["heliofs", self.name].map(str::to_owned).into_iter();
        match Cli::try_parse_from(command.chain(typed).chain(more.iter().cloned())) {
            Ok(_) => Ok(()),
            Err(error) => {
                let text = error.render().to_string();
                let first = text.lines().next().unwrap_or_default();
                let why = first.trim_start_matches("error: ");
                let help = format!("`heliofs {} --help` shows what can follow --", self.name);
                Err(Failure::usage(why).hint(help))
            }
        }
    }

    /// What enables it, or what has to be done before.
    pub(super) fn next(&self, place: &Place, name: &str, settings: &str) -> String {
        match variables::has(settings, VOLUMES) {
            true => place.enable(&format!("heliofs-{}@{name}", self.name)),
            false => format!(
                "heliofs init systemd {} {} --name {name}{}",
                self.name,
                self.example,
                place.flag()
            ),
        }
    }

    fn write(&self, volumes: &[String], address: SocketAddr, of_each: &OfEach) -> Outcome<Report> {
        let (place, mut report) = (&of_each.place, Report::default());
        let name = of_each.name.as_deref().unwrap_or(self.name);
        let mut variables = vec![
            (VOLUMES, volumes.join(" ")),
            ("BIND_ADDR", address.to_string()),
        ];
        if let Some(folder) = &of_each.disk_folder {
            let folder = folder.to_str().filter(|folder| folder.starts_with('/'));
            let folder =
                folder.ok_or_else(|| Failure::usage("--disk-folder is not an absolute path"))?;
            variables.push(("DISK_FOLDER", folder.to_owned()));
        }
        if !of_each.more.is_empty() {
            variables.push(("OPTIONS", of_each.more.join(" ")));
        }
        let settings = set_variables(place, name, &variables, &mut report)?;
        put_unit(place, self.unit, &mut report)?;
        place.service_user()?;
        if !variables::has(&settings, "HELIOFS_TOKEN_FILE")
            && !variables::has(&settings, "HELIOFS_TOKEN")
        {
            let creds = format!(
                "heliofs init creds {} --name {name}{}",
                self.name,
                place.flag()
            );
            report.next.push(creds);
        }
        report.next.push(self.next(place, name, &settings));
        Ok(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_s_settings_are_the_shipped_ones_with_its_own() {
        let typed = "heliofs init systemd meta --id 3 --listen 10.0.0.3:7870 --advertise c.example --name c";
        let cli = Cli::try_parse_from(typed.split(' ')).unwrap();
        let crate::cli::Command::Init(super::super::Command::Systemd(Command::Meta(node))) =
            cli.command
        else {
            panic!("another command");
        };
        let text = node.settings().unwrap();
        for line in [
            "# A metadata node: systemctl enable --now heliofs-meta@c",
            "id = 3",
            "data_dir = \"/var/lib/heliofs/c\"",
            "listen = \"10.0.0.3:7870\"",
            "advertise = \"c.example:7870\"",
            "token_file = \"/etc/heliofs/token\"",
            "#metrics = \"127.0.0.1:7880\"",
        ] {
            assert!(
                text.lines().any(|it| it == line),
                "{line} is not in\n{text}"
            );
        }
        assert_eq!(text.lines().count(), SETTINGS.lines().count());
    }
}
