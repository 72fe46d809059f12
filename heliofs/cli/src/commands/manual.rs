//! `heliofs manual`: writes the man pages and completions that packages ship, from the same definitions as `--help`.

use std::path::{Path, PathBuf};

use clap::{Args, Command, CommandFactory};
use clap_complete::Shell;

use crate::cli::Cli;
use crate::show::failure::{Outcome, While};

/// Where to.
#[derive(Args)]
pub(crate) struct Options {
    /// The data directory that man(1) and the shells search, such as ~/.local/share.
    share: PathBuf,
}

pub(crate) fn run(options: &Options) -> Outcome {
    let folder = |below: &str| -> Outcome<PathBuf> {
        let folder = options.share.join(below);
        std::fs::create_dir_all(&folder).while_(format_args!("create {}", folder.display()))?;
        Ok(folder)
    };
    let write = |folder: &Path| format!("write into {}", folder.display());
    let pages = folder("man/man1")?;
    clap_mangen::generate_to(Cli::command(), &pages).while_(write(&pages))?;
    // clap_complete knows no hidden commands.
    let all = Cli::command();
    let shown = all.get_subcommands().filter(|it| !it.is_hide_set());
    let mut shown = Command::new("heliofs")
        .args(all.get_arguments())
        .subcommands(shown);
    for (shell, below) in [
        (Shell::Bash, "bash-completion/completions"),
        (Shell::Zsh, "zsh/site-functions"),
        (Shell::Fish, "fish/vendor_completions.d"),
    ] {
        let folder = folder(below)?;
        clap_complete::generate_to(shell, &mut shown, "heliofs", &folder).while_(write(&folder))?;
    }
    Ok(())
}
