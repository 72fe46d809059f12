//! `heliofs mirror promote`: makes a mirror accept writes, or predicts what that would cost.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use heliofs_admin::mirror::promote::dry_run::{self, Finding, Report};
use heliofs_admin::mirror::promote::{self, Attempt, Incomplete, Loss, Promoted};
use heliofs_proto::text::plural;
use serde_json::json;

use crate::locate::connect::Access;
use crate::locate::storage::Keys;
use crate::show::failure::{Failure, Outcome};
use crate::show::{output, units};
use crate::volume::fencing::FenceAccess;
use crate::volume::other_cluster;

/// How many incomplete files are named in the text output.
const SHOWN_MAX: usize = 20;

/// Which mirror, and how.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// The mirror: helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume [default: every volume that this cluster mirrors].
    name: Option<String>,
    /// The source, if it is reached at another address than the mirror's nodes use. If the cluster
    /// mirrors several sources and you name no volume, it selects the volumes of this one.
    #[arg(long, value_name = "META-URL")]
    source: Option<String>,
    /// File with an admin token of the source; a replication token cannot hand a volume over
    /// [default: HELIOFS_MIRROR_TOKEN_FILE, the mirror-token file, or the mirror's own token].
    #[arg(long, visible_alias = "mirror-token-file", value_name = "FILE")]
    source_token_file: Option<PathBuf>,
    /// Abort a planned promotion if the mirror does not reach the source's last position within this
    /// time.
    #[arg(long, value_parser = units::parse_duration, default_value = "60s", value_name = "TIME")]
    timeout: Duration,
    /// Promote without the source. Changes that it acknowledged and the mirror lacks are lost.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    fence: FenceAccess,
    /// Required with --force if there is no fence store. You must then make sure that the source is
    /// not merely partitioned and still accepting writes. An existing fence store is kept if it
    /// can be reached, and is otherwise removed with a warning.
    #[arg(long, requires = "force")]
    i_know_the_source_is_dead: bool,
    /// With --force, also promote a mirror that stopped because it diverged from the source.
    #[arg(long, requires = "force")]
    even_if_stopped: bool,
    /// With --force, also promote if another region was already promoted. Its changes are lost.
    #[arg(long, requires = "force")]
    even_if_superseded: bool,
    /// Promote although files would be unreadable, because the mirror's bucket was emptied or the
    /// source still lacks objects of an earlier source.
    #[arg(long)]
    even_if_incomplete: bool,
    /// Report what would be lost and what would stop working, and change nothing. Exits with
    /// status 1 if the promotion would be rejected.
    #[arg(long)]
    dry_run: bool,
    #[command(
        flatten,
        next_help_heading = "Bucket credentials, if the mirror's are read-only"
    )]
    keys: Keys,
}

impl Options {
    fn settings(&self) -> Outcome<promote::Options> {
        Ok(promote::Options {
            source: self.source.clone(),
            source_access: other_cluster(self.access.for_source(self.source_token_file.clone())),
            timeout: self.timeout,
            force: self.force,
            fence: self.fence.options()?,
            i_know_the_source_is_dead: self.i_know_the_source_is_dead,
            even_if_stopped: self.even_if_stopped,
            even_if_superseded: self.even_if_superseded,
            even_if_incomplete: self.even_if_incomplete,
            replace_credentials: self.keys.given(),
            credentials: self.keys.lazy(),
        })
    }
}

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let settings = options.settings()?;
    let announce = |promoted: &Promoted| match json {
        true => Ok(()),
        false => print_promoted(promoted),
    };
    crate::locate::resolve::require_whole(&options.url)?;
    let connected = options.access.connect_to_survivor(&options.url)?;
    if options.name.is_none() && connected.url.volume.is_none() {
        if options.dry_run {
            let reports = dry_run::all(&connected.cluster, &connected.url, &settings).await?;
            if json {
                output::print_json(&json!(reports))?;
            }
            return conclude_dry_run(&reports, json);
        }
        return conclude_all(
            &promote::all(&connected.cluster, &connected.url, &settings, announce).await?,
            json,
        );
    }
    let target = options
        .access
        .resolve(&options.url)?
        .surviving_target(options.name.as_deref())?;
    if options.dry_run {
        let report = dry_run::one(&target, &settings).await?;
        if json {
            output::print_json(&json!(report))?;
        }
        return conclude_dry_run(&[report], json);
    }
    let promoted = promote::one(&target, &settings, announce).await?;
    match json {
        true => output::print_json(&json!(promoted)),
        false => print_search(&promoted),
    }
}

fn conclude_all(attempts: &[Attempt], json: bool) -> Outcome {
    if json {
        output::print_json(&json!(attempts))?;
    } else {
        let mut table = output::table([
            "volume",
            "promoted",
            "first",
            "lost",
            "incomplete files",
            "why not",
        ]);
        for attempt in attempts {
            if let Attempt::Succeeded(promoted) = attempt {
                print_search(promoted)?;
            }
            table.add_row(row(attempt));
        }
        output::print_table(&table)?;
    }
    let failed = attempts
        .iter()
        .filter(|it| matches!(it, Attempt::Failed(_)));
    match failed.count() {
        0 => Ok(()),
        failed => Err(Failure::new(format!(
            "{failed} of {} volumes were not promoted",
            attempts.len()
        ))
        .hint("run the same command again to retry only those volumes")),
    }
}

fn row(attempt: &Attempt) -> [String; 6] {
    match attempt {
        Attempt::Failed(it) => {
            [&it.volume, "no", "", "", "", it.error.message()].map(str::to_owned)
        }
        Attempt::Succeeded(Promoted::TakenBack(it)) => {
            let first = format!("after {}", it.at);
            [&it.volume, "taken back", &first, "0", "0", ""].map(str::to_owned)
        }
        Attempt::Succeeded(Promoted::Begun(it)) => {
            let lost = match it.loss {
                Loss::None => "0".to_owned(),
                Loss::Known { entries: 0, .. } => "none known".to_owned(),
                Loss::Known { entries, .. } => format!("at least {entries}"),
                Loss::Unknown => "not known".to_owned(),
            };
            let incomplete = it.incomplete.as_ref();
            let incomplete = incomplete.map_or("not known".to_owned(), |it| it.files.to_string());
            [
                &it.volume,
                "yes",
                &it.first.to_string(),
                &lost,
                &incomplete,
                "",
            ]
            .map(str::to_owned)
        }
    }
}

/// Everything but the incomplete files, which are not known yet.
fn print_promoted(promoted: &Promoted) -> Outcome {
    let begun = match promoted {
        Promoted::TakenBack(back) => {
            return output::line(format_args!(
                "{} is written here again, after position {}: its successor was not promoted",
                back.volume, back.at
            ));
        }
        Promoted::Begun(begun) => begun,
    };
    output::line(format_args!(
        "{} is written here from {} on; the last position replicated from the source is {}",
        begun.volume, begun.first, begun.last
    ))?;
    for mount in &begun.read_only_mounts {
        output::line(format_args!(
            "{mount} stays read-only if it was mounted at a mirror: mount it again to write there"
        ))?;
    }
    if !begun.forced {
        return Ok(());
    }
    output::line(begun.loss)?;
    for warning in &begun.warnings {
        output::line(format_args!("warning: {warning}"))?;
    }
    if begun.source_only == 0 {
        return Ok(());
    }
    output::line(format_args!(
        "{} in the source's bucket only: files that need them are readable only while that bucket is \
         available; `heliofs mirror status --missing` lists the objects",
        plural(begun.source_only, "object is", "objects are")
    ))
}

/// The result of the search for incomplete files, if there was one.
fn print_search(promoted: &Promoted) -> Outcome {
    let begun = match promoted {
        Promoted::Begun(begun) if begun.forced && begun.source_only > 0 => begun,
        _ => return Ok(()),
    };
    if let Some(error) = &begun.search_error {
        return output::line(format_args!(
            "cannot find the files of {} that need these objects ({error}): `heliofs fsck` lists them",
            begun.volume
        ));
    }
    begun.incomplete.iter().try_for_each(print_incomplete)
}

fn print_incomplete(incomplete: &Incomplete) -> Outcome {
    output::line(format_args!(
        "{} not complete here:",
        plural(incomplete.files, "file is", "files are")
    ))?;
    let shown = incomplete.names.iter().take(SHOWN_MAX);
    let more = incomplete.files - shown.len() as u64;
    for name in shown {
        output::line(format_args!("  {name}"))?;
    }
    if more > 0 {
        output::line(format_args!("  and {more} more: `heliofs fsck` lists them"))?;
    }
    Ok(())
}

fn conclude_dry_run(reports: &[Report], json: bool) -> Outcome {
    const UNCHANGED: &str = "nothing was changed (--dry-run)";
    if !json {
        reports.iter().try_for_each(print_forecast)?;
    }
    match reports.iter().flat_map(|report| &report.blockers).next() {
        Some(first) => {
            Err(Failure::new(format!("the promotion would be rejected: {first}")).hint(UNCHANGED))
        }
        None if json => Ok(()),
        None => output::line(UNCHANGED),
    }
}

fn print_forecast(report: &Report) -> Outcome {
    let how = if report.forced { "forced" } else { "planned" };
    let verdict = match report.possible {
        true => "is possible",
        false => "would be rejected",
    };
    output::line(format_args!(
        "{}: a {how} promotion {verdict}",
        report.volume
    ))?;
    for blocker in &report.blockers {
        output::line(format_args!("blocked: {blocker}"))?;
        if let Some(hint) = blocker.hint_text() {
            output::line(format_args!("  hint: {hint}"))?;
        }
    }
    output::line(format_args!("would be {}", report.loss))?;
    if report.source_only > 0 {
        output::line(format_args!(
            "{} only in the source bucket, with at least {}",
            plural(report.source_only, "object is", "objects are"),
            crate::show::units::show_size(report.bytes_at_source_only)
        ))?;
        report.incomplete.iter().try_for_each(print_incomplete)?;
    }
    for Finding {
        kind, name, detail, ..
    } in &report.impact.affected
    {
        output::line(format_args!("{kind} {name}: {detail}"))?;
    }
    let mut open = report.impact.not_checked.iter();
    open.try_for_each(|what| output::line(format_args!("not checked: {what}")))
}
