//! Ends a build for another system than Linux with one sentence. Each crate that needs Linux depends on this one.
//!
//! A `compile_error!` would be followed by an error for each name that the system lacks.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system != "linux") {
        println!(
            "cargo::error=Drover's relay needs Linux, so build it in a Linux container or virtual machine."
        );
    }
}
