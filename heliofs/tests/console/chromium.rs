//! Headless Chromium, driven over the pipe of its DevTools protocol.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::{scratch, tools, wait_for};

const FLAGS: &[&str] = &[
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--no-proxy-server",
    // Without these it contacts its maker's servers.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

/// One tab. The browser exits when its pipe closes.
pub(super) struct Chromium {
    child: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    last_id: u64,
    tab: Value,
    axe: String,
    /// What the pages have logged, such as uncaught errors and violations of their policy.
    pub(super) complaints: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Chromium {
    pub(super) fn start() -> Self {
        let axe =
            std::fs::read_to_string(tools().join("axe-core/node_modules/axe-core/axe.min.js"));
        let profile = scratch();
        let mut command = Command::new("sh");
        // The protocol uses descriptors 3 and 4.
        command.args([
            "-c",
            r#"exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#,
            "sh",
        ]);
        command.args(FLAGS);
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        if nix::unistd::geteuid().is_root() {
            command.arg("--no-sandbox");
        }
        let command = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut browser = Self {
            input: child.stdin.take(),
            output: BufReader::new(child.stdout.take().unwrap()),
            child,
            last_id: 0,
            tab: Value::Null,
            axe: axe.expect("axe-core is missing: run scripts/setup browser"),
            complaints: Vec::new(),
            _profile: profile,
        };
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": target["result"]["targetId"], "flatten": true });
        browser.tab = browser.call("Target.attachToTarget", attach)["result"]["sessionId"].clone();
        browser.call("Log.enable", json!({}));
        browser.call("Runtime.enable", json!({}));
        browser
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut request = json!({ "id": self.last_id, "method": method, "params": params });
        if !self.tab.is_null() {
            request["sessionId"] = self.tab.clone();
        }
        let input = self.input.as_mut().unwrap();
        let sent = input.write_all(format!("{request}\0").as_bytes());
        sent.expect("Chromium has ended or is missing: run scripts/setup browser");
        loop {
            let mut bytes = Vec::new();
            self.output.read_until(0, &mut bytes).unwrap();
            let end = bytes.pop();
            assert_eq!(
                end,
                Some(0),
                "Chromium has ended or is missing: run scripts/setup browser"
            );
            let message: Value = serde_json::from_slice(&bytes).unwrap();
            if message["id"] == self.last_id {
                return message;
            }
            if message["method"] == "Runtime.exceptionThrown"
                || message["params"]["entry"]["source"] == "security"
            {
                self.complaints.push(message.to_string());
            }
        }
    }

    fn try_evaluate(&mut self, script: &str) -> Result<Value, Value> {
        let params = json!({ "expression": script, "awaitPromise": true, "returnByValue": true });
        let response = self.call("Runtime.evaluate", params);
        match response["error"].is_null() && response["result"]["exceptionDetails"].is_null() {
            true => Ok(response["result"]["result"]["value"].clone()),
            false => Err(response),
        }
    }

    pub(super) fn evaluate(&mut self, script: &str) -> Value {
        self.try_evaluate(script).unwrap()
    }

    /// Waits until `condition` is true. It may fail while a page is loading.
    #[track_caller]
    pub(super) fn until(&mut self, condition: &str) {
        let script = format!("document.readyState == 'complete' && Boolean({condition})");
        let deadline = Instant::now() + Duration::from_secs(60);
        let holds = wait_for(condition, Duration::from_secs(120), || {
            let holds = self.try_evaluate(&script) == Ok(Value::Bool(true));
            (holds || Instant::now() > deadline).then_some(holds)
        });
        assert!(
            holds,
            "{condition} stays false at:\n{}",
            self.evaluate("document.body.innerText")
        );
    }

    #[track_caller]
    pub(super) fn sees(&mut self, text: &str) {
        self.until(&format!(
            "document.body.textContent.includes({})",
            json!(text)
        ));
    }

    pub(super) fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url }));
        self.until(&format!("location.href == {}", json!(url)));
    }

    /// `scheme` is `light` or `dark`.
    pub(super) fn emulate(&mut self, width: u32, scheme: &str) {
        let screen =
            json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", screen);
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", media);
    }

    /// Fails if axe-core finds a violation, or the page is wider than the window.
    #[track_caller]
    pub(super) fn assert_accessible(&mut self) {
        if self.evaluate("typeof axe") == "undefined" {
            self.evaluate(&self.axe.clone());
        }
        let violations = self.evaluate(
            "axe.run({ resultTypes: ['violations'] }).then((found) =>
                found.violations.map((it) => [it.id, it.nodes[0].html, it.nodes[0].failureSummary]))",
        );
        assert_eq!(
            violations,
            json!([]),
            "at {}",
            self.evaluate("location.href")
        );
        let fits = "document.documentElement.scrollWidth <= innerWidth";
        assert_eq!(
            self.evaluate(fits),
            true,
            "at {}",
            self.evaluate("location.href")
        );
    }
}

impl Drop for Chromium {
    fn drop(&mut self) {
        drop(self.input.take());
        // It writes to its profile until it has exited.
        self.child.wait().ok();
    }
}
