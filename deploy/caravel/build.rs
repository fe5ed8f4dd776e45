//! Makes the optimized program smaller with linker options, if this machine's linker and C library support them.

use std::env;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

const OPTIONS: [&str; 2] = [
    // Folds identical functions into one, and merges strings that share a suffix. GNU ld cannot do
    // that.
    "-Wl,--icf=all,-O2",
    // Stores relocations as bitmaps. Such a program starts only with glibc 2.36 or later.
    "-Wl,-z,pack-relative-relocs",
];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // A debug build is skipped, because its stack traces would name the wrong functions after
    // folding. A cross build is skipped, because it cannot run the test program of
    // `probe_runs_with`.
    if env::var("PROFILE").as_deref() != Ok("release") || env::var("HOST") != env::var("TARGET") {
        return;
    }
    for option in OPTIONS {
        if probe_runs_with(option) == Some(true) {
            println!("cargo::rustc-link-arg-bins={option}");
        }
    }
}

/// Links an empty program as cargo will link the real one, and runs it.
fn probe_runs_with(option: &str) -> Option<bool> {
    let program = PathBuf::from(env::var_os("OUT_DIR")?).join("probe");
    let source = program.with_extension("rs");
    fs::write(&source, "fn main() {}").ok()?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let mut rustc = Command::new(env::var_os("RUSTC")?);
    rustc.args(flags.split_terminator('\x1f'));
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    rustc.arg(format!("-Clink-arg={option}"));
    rustc.arg(&source).arg("-o").arg(&program);
    let is_linked = rustc.output().ok()?.status.success();
    Some(is_linked && Command::new(&program).output().ok()?.status.success())
}
