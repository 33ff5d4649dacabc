//! Generates the Skald frame types from their schema. protox parses it, so `protoc` is not needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=src/skald/relay.proto");
    let schema = protox::compile(["relay.proto"], ["src/skald"])?;
    Ok(prost_build::compile_fds(schema)?)
}
