//! Chooses how the program is linked for tests.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("PROFILE").is_ok_and(|profile| profile != "release") {
        // Tests start the program thousands of times, and relocating it is a third of a start.
        // Releases stay position-independent, so that their addresses are randomized.
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
