//! Compiles the .proto files with protox, so that no system protoc is needed.

use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = Path::new("proto");
    let files = ["types", "command", "session", "node", "backup", "health"]
        .map(|name| root.join("heliofs/v1").join(name).with_extension("proto"));
    // Each by itself: a folder's modification time is that of the checkout.
    for file in &files {
        println!("cargo:rerun-if-changed={}", file.display());
    }
    let descriptors = protox::compile(&files, [root])?;
    let mut calls = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            let name = format!("/{}.{}", file.package(), service.name());
            let methods = service.method.iter();
            calls.extend(methods.map(|method| format!("{name}/{}", method.name())));
        }
    }
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&out).join("calls.rs"), format!("&{calls:?}"))?;
    tonic_prost_build::configure()
        // Names and data are `Bytes`: decoding a frame does not copy them.
        .bytes(".")
        // Released versions have these traits, which prost omits around a repeated message.
        .message_attribute(".heliofs.v1.FileCommit", "#[derive(Eq, Hash)]")
        .message_attribute(".heliofs.v1.Change", "#[derive(Eq, Hash)]")
        .enum_attribute(".heliofs.v1.Change.op", "#[derive(Eq, Hash)]")
        .compile_fds(descriptors)?;
    Ok(())
}
