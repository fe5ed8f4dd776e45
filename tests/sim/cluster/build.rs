//! Exports the simulator's seeded `getrandom` (`../src/entropy.rs`), so that it replaces the C
//! library's.

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-link-arg-bins=-Wl,--export-dynamic-symbol=getrandom");
}
