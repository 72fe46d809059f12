//! Where log lines go: standard error, or a file, which logrotate(8) and others may move away at any time.

use std::cell::RefCell;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use heliofs_proto::printable::Name;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

use crate::show::failure::{Outcome, While};

/// Who is logging decides what is worth a line when nobody said.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Runs for long: changes of state are worth a line.
    Service,
    /// Answers by its output and exit code, and warns of what it left undone.
    Command,
    /// A command that runs for long, and also warns of what it retries.
    Worker,
    /// A command with `--json`: a program reads the error, and expects nothing beside it.
    Json,
}

/// The volume that this process serves, if that is one.
static VOLUME: OnceLock<String> = OnceLock::new();

/// From now on every line names this volume.
pub(crate) fn name_volume(name: &str) {
    VOLUME.get_or_init(|| name.to_owned());
}

thread_local! {
    /// The meta store that this thread works for, if the process has several.
    static STORE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// From now on every line of this thread names this meta store.
pub(crate) fn name_store(name: &str) {
    STORE.set(Some(name.to_owned()));
}

/// What a line says, and of which volume.
struct Fields(DefaultFields);

impl<'w> FormatFields<'w> for Fields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        // Messages and fields contain file names.
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        write!(writer, "{}", Name(text.as_bytes()))?;
        // A thread that ends has no name any more.
        if let Ok(Some(store)) = STORE.try_with(|store| store.borrow().clone()) {
            write!(writer, " store={store:?}")?;
        }
        match VOLUME.get() {
            Some(volume) => write!(writer, " volume={volume:?}"),
            None => Ok(()),
        }
    }
}

/// A log file under its name: once that was moved away, another one.
pub(crate) struct LogFile {
    path: PathBuf,
    file: File,
    looked: Instant,
}

/// Between two looks whether the name is still the file's.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl LogFile {
    pub(crate) fn open(path: PathBuf) -> io::Result<Self> {
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            // Names of files are nobody else's business.
            .mode(0o640)
            .open(&path)?;
        Ok(Self {
            path,
            file,
            looked: Instant::now(),
        })
    }

    fn is_moved(&self) -> bool {
        let number = |found: io::Result<std::fs::Metadata>| {
            found.ok().map(|found| (found.dev(), found.ino()))
        };
        number(std::fs::metadata(&self.path)) != number(self.file.metadata())
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.looked.elapsed() >= LOOK_EVERY {
            self.looked = Instant::now();
            // If none can be made under the name, the old one is better than nothing.
            if self.is_moved()
                && let Ok(next) = Self::open(self.path.clone())
            {
                *self = next;
            }
        }
        self.file.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Crates that were split, each with a crate that has some of its code now.
const MOVED_TARGETS: [(&str, &str); 3] = [
    ("fuse_client", "heliofs_vfs"),
    ("heliofs_proxy", "heliofs_cache"),
    ("heliofs_proxy", "heliofs_gateway"),
];

/// The folders of `heliofs_vfs`, and the modules that have moved there from its top level.
const VFS_FOLDERS: [(&str, &str); 5] = [
    ("cache", "coherence invalidation meta_cache notices"),
    ("file", "buffer inode unflushed"),
    ("recovery", "handoff ledger log losses staging"),
    ("upkeep", "compact"),
    ("fs", "adapter"),
];

/// Its other modules that have moved, each with one that has some of its code now.
const VFS_MODULES: [(&str, &str); 9] = [
    ("data", "read"),
    ("data", "write"),
    ("data::read", "read"),
    ("data::write", "write"),
    ("data::storage", "context::storage"),
    ("data::write::inherited", "recovery::inherited"),
    ("data::write::resume", "recovery::resume"),
    ("data::write::stage", "deferral::staging"),
    ("outbox", "deferral"),
];

/// Extends a filter that was written for an earlier release to the code that has moved.
fn with_moved_targets(filter: &str) -> String {
    let crates = MOVED_TARGETS.map(|(old, new)| (old.to_owned(), new.to_owned()));
    let in_folders = VFS_FOLDERS.iter().flat_map(|(folder, modules)| {
        modules
            .split(' ')
            .map(move |it| (it, format!("{folder}::{it}")))
    });
    let others = VFS_MODULES.map(|(old, new)| (old, new.to_owned()));
    let modules = (in_folders.chain(others))
        .map(|(old, new)| (format!("heliofs_vfs::{old}"), format!("heliofs_vfs::{new}")));
    with_moves(&with_moves(filter, &crates), &Vec::from_iter(modules))
}

fn with_moves(filter: &str, moves: &[(String, String)]) -> String {
    let moved = filter.split(',').flat_map(|directive| {
        moves.iter().filter_map(move |(old, new)| {
            Some(format!("{new}{},", directive.trim().strip_prefix(old)?))
        })
    });
    // A later directive replaces an earlier one, so the user's own come last.
    moved.collect::<String>() + filter
}

/// Starts logging. RUST_LOG, else -v, else what suits the role.
pub(crate) fn start(role: Role, verbose: u8, file: Option<&Path>) -> Outcome {
    let (own, ours) = match (role, verbose) {
        (Role::Json, 0) => ("error", "error"),
        (Role::Command, 0) => ("warn", "error"),
        (Role::Worker, 0) => ("warn", "warn"),
        (Role::Service, 0) | (Role::Command | Role::Worker | Role::Json, 1) => ("info", "info"),
        (Role::Service, 1) | (Role::Command | Role::Worker | Role::Json, 2) => ("debug", "debug"),
        (_, _) => ("trace", "trace"),
    };
    // Libraries only when something is odd; openraft reports each refused connection as a warning or error, and fuser each program
    // that was killed while it waited for an answer. The SDK logs in debug form what it also returns.
    let default = format!(
        "warn,heliofs={own},meta_server={ours},meta_leader={ours},meta_client={ours},meta_transport={ours},blockstore={ours},fuse_client={ours},mirror_sync={ours},heliofs_proxy={ours},heliofs_vfs={ours},heliofs_cache={ours},heliofs_gateway={ours},openraft=off,fuser::reply=off,s3s=off,aws_smithy_http_client=off,aws_config=off,aws_runtime=off"
    );
    let filter = match std::env::var("RUST_LOG") {
        Ok(wanted) if !wanted.is_empty() => {
            EnvFilter::try_new(with_moved_targets(&wanted)).while_("use RUST_LOG")?
        }
        _ => EnvFilter::try_new(default).while_("set up logging")?,
    };
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_target(true)
        .fmt_fields(Fields(DefaultFields::new()))
        // A terminal that is gone, or a full disk, is no reason to panic.
        .log_internal_errors(false);
    match file {
        Some(path) => {
            if let Some(parent) = path.parent() {
                std::fs::create_dir_all(parent)
                    .while_(format_args!("create {}", parent.display()))?;
            }
            let file = std::path::absolute(path).and_then(LogFile::open);
            let file = file.while_(format_args!("open the log file {}", path.display()))?;
            subscriber
                .with_ansi(false)
                .with_writer(Mutex::new(file))
                .init();
        }
        None => {
            let ansi = std::io::IsTerminal::is_terminal(&std::io::stderr());
            subscriber
                .with_ansi(ansi)
                .with_writer(std::io::stderr)
                .init();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_was_moved_away_goes_on_under_its_name() {
        let directory = tempfile::tempdir().unwrap();
        let (path, old) = (directory.path().join("log"), directory.path().join("log.1"));
        let mut log = LogFile::open(path.clone()).unwrap();
        log.write_all(b"one\n").unwrap();
        std::fs::rename(&path, &old).unwrap();
        log.looked -= LOOK_EVERY;
        log.write_all(b"two\n").unwrap();
        let read = |path| std::fs::read_to_string(path).unwrap();
        assert_eq!((read(&old), read(&path)), ("one\n".into(), "two\n".into()));
    }

    #[test]
    fn a_filter_for_a_split_crate_covers_its_parts() {
        assert_eq!(with_moved_targets("info"), "info");
        assert_eq!(
            with_moved_targets("fuse_client::data=debug,heliofs_proxy"),
            "heliofs_vfs::read=debug,heliofs_vfs::write=debug,heliofs_vfs::data=debug,\
             heliofs_cache,heliofs_gateway,fuse_client::data=debug,heliofs_proxy"
        );
        assert_eq!(
            with_moved_targets("heliofs_vfs::coherence::view=trace"),
            "heliofs_vfs::cache::coherence::view=trace,heliofs_vfs::coherence::view=trace"
        );
    }
}
