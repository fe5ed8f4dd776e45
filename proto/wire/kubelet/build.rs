//! Generates the Rust side of `proto/` without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=proto");
    let files = [
        "cri",
        "csi",
        "device_plugin",
        "dra",
        "dra_v1beta1",
        "pod_resources",
        "registration",
    ];
    let descriptors = protox::compile(files.map(|name| format!("proto/{name}.proto")), ["proto"])?;
    tonic_prost_build::configure()
        .build_transport(false)
        .btree_map(".")
        .compile_fds(descriptors)?;
    Ok(())
}
