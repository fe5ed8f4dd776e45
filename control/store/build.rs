//! Compiles `barrier.c`, which replaces the C library's `sync_file_range` with `fdatasync` so that
//! sled's writes are durable, and links it into every program that has a store.

const SOURCE: &str = "src/disk/backend/sled/barrier.c";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    // The whole archive is linked, ahead of sled, so the replacement is always used. If it were
    // written in Rust, the order of the libraries would decide which definition is used.
    cc::Build::new()
        .file(SOURCE)
        .link_lib_modifier("+whole-archive")
        .compile("caravel_barrier");
}
