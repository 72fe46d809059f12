//! Runs many library clients in one process, for `benches/fleet`.
//!
//! Each line of the input is a [`Request`]. The response is a line with the same `client`, and
//! with either `value` or `error`. Clients work concurrently, and each has one request at a time.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::Context;
use heliofs_sdk::{Config, File, OpenOptions, Token, Volume, internal};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tracing_subscriber::filter::LevelFilter;

use crate::scale::runtime;

#[derive(Deserialize)]
struct Request {
    client: u64,
    /// The operation, followed by its arguments.
    words: Vec<String>,
}

#[derive(Default)]
struct Client {
    volume: Option<Volume>,
    locked: Option<File>,
}

pub(crate) fn run() -> anyhow::Result<()> {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .with_max_level(LevelFilter::INFO)
        .init();
    let runtime = runtime()?;
    let mut clients: HashMap<u64, Arc<Mutex<Client>>> = HashMap::new();
    for line in std::io::stdin().lines() {
        let request: Request = serde_json::from_str(&line?)?;
        let client = Arc::clone(clients.entry(request.client).or_default());
        runtime.spawn(async move {
            let outcome = client.lock().await.perform(&request.words).await;
            let response = match outcome {
                Ok(value) => json!({ "client": request.client, "value": value }),
                Err(error) => json!({ "client": request.client, "error": format!("{error:#}") }),
            };
            println!("{response}");
        });
    }
    Ok(())
}

fn config() -> anyhow::Result<Config> {
    Ok(Config::new(Token::new(&std::env::var("HELIOFS_TOKEN")?)?))
}

impl Client {
    fn volume(&self) -> anyhow::Result<&Volume> {
        self.volume.as_ref().context("the client is not connected")
    }

    async fn perform(&mut self, words: &[String]) -> anyhow::Result<Value> {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let writing = OpenOptions::new().write(true).create(true);
        match words[..] {
            ["connect", url] => {
                let opened = Volume::open(url, config()?);
                self.volume = Some(opened.await?);
            }
            ["connect", url, "deferring"] => {
                let opened = internal::open_deferring(url.to_owned(), config()?);
                self.volume = Some(opened.await?);
            }
            ["disconnect"] => self.volume()?.clone().close().await?,
            ["mkdir", path] => self.volume()?.create_dir_all(path).await?,
            ["rename", from, to] => self.volume()?.rename(from, to).await?,
            ["write", path, text] => self.volume()?.write(path, text.to_owned()).await?,
            ["append", path, text] => {
                let file = self.volume()?.open_with(path, writing).await?;
                file.append(text.to_owned()).await?;
                // This flushes unless the client is a deferring one.
                return Ok(Value::from(internal::close_deferring(file).await?));
            }
            ["lock", path] => {
                let file = self.volume()?.open_with(path, writing).await?;
                internal::flock(&file).await?;
                self.locked = Some(file);
            }
            ["unlock"] => {
                let file = self.locked.take().context("the client has no lock")?;
                file.close().await?;
            }
            ["read", path] => {
                let data = self.volume()?.read(path).await?;
                return Ok(Value::from(std::str::from_utf8(&data)?));
            }
            ["crc32", path] => {
                let data = self.volume()?.read(path).await?;
                return Ok(Value::from(crc32fast::hash(&data)));
            }
            ["count", path] => {
                let mut entries = self.volume()?.read_dir_with_metadata(path).await?;
                let mut count = 0_u64;
                while entries.next_entry().await?.is_some() {
                    count += 1;
                }
                return Ok(Value::from(count));
            }
            _ => anyhow::bail!("unknown request {words:?}"),
        }
        Ok(Value::Null)
    }
}
