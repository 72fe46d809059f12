//! Writes a file to an encrypted volume, reads it back, and then reads it from the mirror.
//!
//! Usage: `encrypted_mirror SOURCE-URL MIRROR-URL`, with HELIOFS_TOKEN and HELIOFS_PASSPHRASE set.

use std::env::{args, var};
use std::time::Duration;

use heliofs_sdk::{Config, ErrorKind, Key, Token, Volume};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut config = Config::new(Token::new(&var("HELIOFS_TOKEN")?)?);
    config.key = Some(Key::passphrase(var("HELIOFS_PASSPHRASE")?));

    let source = Volume::open(&args().nth(1).ok_or("no SOURCE-URL")?, config.clone()).await?;
    source.write("/hello.part", "hello, world").await?;
    source.rename("/hello.part", "/hello.txt").await?;
    println!("source: {:?}", source.read("/hello.txt").await?);
    source.close().await?;

    // A mirror is asynchronous, so the file appears there a moment later.
    let mirror = Volume::open(&args().nth(2).ok_or("no MIRROR-URL")?, config).await?;
    while (mirror.metadata("/hello.txt").await).is_err_and(|it| it.kind() == ErrorKind::NotFound) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("mirror: {:?}", mirror.read("/hello.txt").await?);
    Ok(mirror.close().await?)
}
