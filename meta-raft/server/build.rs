//! Links the RocksDB that `scripts/rocksdb` provides for this profile, so that a release never gets
//! the prebuilt one. Where that script has not run, `librocksdb-sys` compiles its own.

use std::env;
use std::error::Error;
use std::process::{Command, Stdio};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-env-changed=ROCKSDB_SCRIPT_CACHE");
    let Some(cache) = env::var_os("ROCKSDB_SCRIPT_CACHE") else {
        return Ok(());
    };
    let provided = Command::new("../../scripts/rocksdb")
        .arg(env::var("PROFILE")?)
        .env("HELIOFS_CACHE", cache)
        .stderr(Stdio::inherit())
        .output()?;
    if !provided.status.success() {
        return Err(format!("scripts/rocksdb failed ({})", provided.status).into());
    }
    let directory = str::from_utf8(&provided.stdout)?.trim_end();
    println!("cargo::rustc-link-search=native={directory}");
    // The cache directory may be deleted at any time.
    println!("cargo::rerun-if-changed={directory}/librocksdb.a");
    Ok(())
}
