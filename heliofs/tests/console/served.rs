//! A console as a process, and visitors that ask it with curl.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::HELIOFS;
use crate::support::cluster::run;
use crate::support::token::keep;
use crate::support::{Process, scratch, wait_for};

pub(super) struct Console {
    pub(super) url: String,
    pub(super) token_file: PathBuf,
    ca: Option<String>,
    process: Process,
    _scratch: tempfile::TempDir,
}

pub(super) fn secret(token_file: &Path) -> String {
    fs::read_to_string(token_file).unwrap().trim().to_owned()
}

impl Console {
    /// Each cluster is a name, a META-URL and the file of the console's token for it.
    pub(super) fn start(clusters: &[(&str, &str, &Path)], flags: &[&str]) -> Self {
        let scratch = scratch();
        let token_file = scratch.path().join("tokens");
        let tokens: Vec<_> = clusters.iter().map(|it| secret(it.2)).collect();
        keep(&token_file, &tokens.join("\n"));
        let log = scratch.path().join("console.log");
        let mut process = Process::start("the console", &log, HELIOFS.as_ref(), |command| {
            command.args(["console", "--json", "--listen", "127.0.0.1:0"]);
            command.args(clusters.iter().map(|it| format!("{}={}", it.0, it.1)));
            command.arg("--token-file").arg(&token_file).args(flags);
        });
        let url = wait_for("the console's URL", Duration::from_secs(60), || {
            assert!(process.ended().is_none(), "{}", process.log());
            let log = process.log();
            let mut lines = log
                .lines()
                .flat_map(serde_json::from_str::<serde_json::Value>);
            lines.find_map(|it| Some(it["url"].as_str()?.to_owned()))
        });
        let ca = flags.windows(2).find(|it| it[0] == "--tls-ca");
        Self {
            url,
            token_file,
            ca: ca.map(|it| it[1].to_owned()),
            process,
            _scratch: scratch,
        }
    }

    pub(super) fn log(&self) -> String {
        self.process.log()
    }

    pub(super) fn visitor(&self) -> Visitor {
        Visitor {
            ca: self.ca.clone(),
            ..Visitor::at(&self.url)
        }
    }

    /// A visitor who has entered one token, for the cluster at `index`.
    pub(super) fn signed_in(&self, index: usize, token_file: &Path) -> Visitor {
        let visitor = self.visitor();
        let response = visitor.sign_in(&[format!("token-{index}={}", secret(token_file))]);
        assert_eq!(response.status, 303, "{}", response.text);
        visitor
    }
}

/// It keeps cookies.
pub(super) struct Visitor {
    url: String,
    ca: Option<String>,
    jar: tempfile::TempDir,
}

pub(super) struct Response {
    pub(super) status: u16,
    /// The headers and the body.
    pub(super) text: String,
}

impl Visitor {
    pub(super) fn at(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            ca: None,
            jar: scratch(),
        }
    }

    pub(super) fn ask(&self, path: &str, arguments: &[&str]) -> Response {
        let jar = self.jar.path().join("cookies");
        let mut curl = Command::new("curl");
        curl.args(["-sSi", "--noproxy", "*", "--max-time", "60"]);
        curl.arg("-b").arg(&jar).arg("-c").arg(&jar).args(arguments);
        if let Some(ca) = &self.ca {
            curl.args(["--cacert", ca]);
        }
        let text = run(curl.arg(format!("{}{path}", self.url))).success().out;
        let status = text.split(' ').nth(1).unwrap().parse().unwrap();
        Response { status, text }
    }

    pub(super) fn get(&self, path: &str) -> Response {
        self.ask(path, &[])
    }

    /// Each field is `NAME=VALUE`.
    pub(super) fn sign_in(&self, fields: &[String]) -> Response {
        let arguments = fields.iter().flat_map(|it| ["--data-urlencode", it]);
        self.ask("/login", &arguments.collect::<Vec<_>>())
    }

    /// Asks until a page is `wanted`, and returns it.
    #[track_caller]
    pub(super) fn until(&self, path: &str, wanted: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + Duration::from_secs(60);
        let last = wait_for(path, Duration::from_secs(120), || {
            let text = self.get(path).text;
            (wanted(&text) || Instant::now() > deadline).then_some(text)
        });
        assert!(wanted(&last), "{path} stays at: {last}");
        last
    }

    #[track_caller]
    pub(super) fn sees(&self, path: &str, texts: &[&str]) -> String {
        self.until(path, |page| texts.iter().all(|it| page.contains(it)))
    }
}
