//! Links the program at a fixed address, so that the shims of all containers share its tables of pointers (ADR 26).

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_ENV").is_ok_and(|it| it == "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
