//! Generates Rust code from the `.proto` files without `protoc`, and saves their descriptors for
//! gRPC reflection.

use protox::prost::Message as _;
use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "proto/caravel/cluster/v1/cluster.proto",
        "proto/caravel/cluster/v1/join.proto",
        "proto/caravel/cluster/v1/objects.proto",
        "proto/caravel/peer/v1/peer.proto",
        "standard/google/rpc/error_details.proto",
        "standard/google/rpc/status.proto",
    ];
    for file in files {
        println!("cargo::rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["proto", "standard"])?;
    // The protocol between servers is internal, so reflection does not list it.
    let mut public = descriptors.clone();
    public
        .file
        .retain(|file| file.package() != "caravel.peer.v1");
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&out).join("cluster.bin"), public.encode_to_vec())?;
    tonic_prost_build::configure()
        .build_transport(false)
        .compile_fds(descriptors)?;
    Ok(())
}
