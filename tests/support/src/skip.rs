//! Reports tests that cannot run on this machine. Rust's test harness can only count them as passed.

use std::io::Write;
use std::os::unix::fs::MetadataExt;

/// Reports the running test as skipped. The report goes directly to standard error, so that the
/// harness does not capture it. It is also appended to the file that `CARAVEL_SKIPPED` names, for
/// the summary that `tests/run-all` prints.
pub fn report(reason: &str) {
    let thread = std::thread::current();
    let line = format!("{}: {reason}\n", thread.name().unwrap_or("a test"));
    write!(std::io::stderr(), "skipped: {line}").expect("standard error is writable");
    if let Some(path) = std::env::var_os("CARAVEL_SKIPPED") {
        let file = std::fs::File::options()
            .create(true)
            .append(true)
            .open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("CARAVEL_SKIPPED names a writable file");
    }
}

/// Whether the process does not run as root. In that case, the running test is reported as skipped
/// and must return.
#[must_use]
pub fn without_root() -> bool {
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    if !is_root {
        report("needs root");
    }
    !is_root
}
