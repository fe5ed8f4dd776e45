//! Links `barrier.c` into every program that has a store.

const SOURCE: &str = "src/disk/backend/sled/barrier.c";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    // Always linked, and ahead of sled. With a function in Rust, the order of the libraries would decide which definition wins.
    cc::Build::new()
        .file(SOURCE)
        .link_lib_modifier("+whole-archive")
        .compile("caravel_barrier");
}
