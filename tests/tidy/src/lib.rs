//! Checks the project's style rules (see `STYLE.md`), with pure functions over a file's text.

pub mod circles;
pub mod codec;
pub mod layers;
pub mod markdown;
pub mod paths;
pub mod words;

/// The files that may spawn tasks, besides those named `spawn.rs` or `main.rs`.
const SPAWNERS: &str = include_str!("../spawners.txt");

/// Returns a complaint for each rule that the file breaks: the line number, counted from 1, and a
/// message that says what to do.
pub fn complaints(path: &str, text: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let lines: Vec<&str> = text.lines().collect();
    let name = path.rsplit('/').next().unwrap_or(path);
    if lines.len() > 600 {
        found.push((
            600,
            format!(
                "{} lines: split the file by concept; 600 is the end",
                lines.len()
            ),
        ));
    }
    if matches!(
        name,
        "mod.rs"
            | "utils.rs"
            | "util.rs"
            | "helpers.rs"
            | "common.rs"
            | "misc.rs"
            | "manager.rs"
            | "types.rs"
    ) {
        found.push((
            1,
            "name the file after its concept, in the field's own word".into(),
        ));
    }
    if !lines.iter().take(5).any(|l| l.starts_with("//!")) {
        found.push((
            1,
            "open with `//!`: what the file is for and what it must never do".into(),
        ));
    }
    if is_test(path, name) {
        return found;
    }
    let product_lines = lines
        .iter()
        .take_while(|line| line.trim() != "#[cfg(test)]");
    for (i, line) in product_lines.enumerate() {
        let code = line.trim_start();
        if code.starts_with("//") {
            continue;
        }
        check_line(path, name, code, |what| {
            found.push((i + 1, what.to_owned()))
        });
    }
    found
}

fn is_test(path: &str, name: &str) -> bool {
    path.starts_with("tests/")
        || path.contains("/tests/")
        || path.contains("/examples/")
        || path.contains("/benches/")
        || matches!(name, "tests.rs" | "testing.rs")
        || name.ends_with("_tests.rs")
        || name == "suite.rs"
}

/// Checks one line of product code in the file `name` at `path`.
fn check_line(path: &str, name: &str, code: &str, mut complain: impl FnMut(&str)) {
    if code.contains(".unwrap()") {
        complain("`unwrap()` outside tests: return the error, or `expect(\"why it cannot fail\")`");
    }
    if code.contains("todo!(") || code.contains("unimplemented!(") {
        complain("answer with a clear error instead, and list the gap in docs/status.md");
    }
    // The command-line program is in `deploy/`. A build script must print its instructions for
    // cargo.
    if code.contains("println!(") && !path.starts_with("deploy/") && name != "build.rs" {
        complain("libraries log with `tracing`; only the program prints");
    }
    let kube_yaml_readers = [
        "Kubeconfig::read",
        "Kubeconfig::from_yaml",
        "Kubeconfig::from_env",
        "Config::infer",
        "Config::from_kubeconfig",
    ];
    if kube_yaml_readers.iter().any(|reader| code.contains(reader)) {
        complain("this reads YAML with kube's parser: use `caravel_yaml`");
    }
    let spawns = [
        "tokio::spawn(",
        "host::spawn(",
        "spawn_thread(",
        "spawn_detached(",
        "task::spawn(",
        "thread::spawn(",
        "runtime.spawn(",
        "spawn_on(",
    ]
    .iter()
    .any(|s| code.contains(s));
    let imports_spawn = code.starts_with("use caravel_host::")
        && code
            .split([':', '{', '}', ',', ';', ' '])
            .any(|word| word == "spawn");
    if (spawns || imports_spawn) && !may_spawn(path, name) {
        complain(
            "tasks are started in `spawn.rs` or a file of `spawners.txt`, where their owner and end can be seen",
        );
    }
}

fn may_spawn(path: &str, name: &str) -> bool {
    matches!(name, "spawn.rs" | "main.rs") || SPAWNERS.lines().any(|file| file == path)
}

#[cfg(test)]
mod tests {
    use super::complaints;

    #[test]
    fn each_rule_reports_only_its_own_violation() {
        let clean = "//! A file.\nfn f() {}\n#[cfg(test)]\nmod tests { fn t() { x.unwrap(); } }\n";
        // The last column is the start of the first message, or empty if there must be none.
        for (path, text, expected) in [
            ("a/src/lease.rs", clean.to_owned(), ""),
            (
                "a/src/lease.rs",
                "//! x\ncaravel_host::spawn(f);\n".to_owned(),
                "tasks are started",
            ),
            (
                "a/src/lease.rs",
                "//! x\nuse caravel_host::{net, spawn};\n".to_owned(),
                "tasks are started",
            ),
            (
                "a/src/lease.rs",
                "//! x\nuse caravel_host::spawn_blocking;\n".to_owned(),
                "",
            ),
            (
                "a/src/spawn.rs",
                "//! x\ncaravel_host::spawn(f);\n".to_owned(),
                "",
            ),
            ("a/src/utils.rs", clean.to_owned(), "name the file"),
            ("a/src/lease.rs", "fn f() {}\n".to_owned(), "open with"),
            (
                "a/src/lease.rs",
                "//! x\nfn f() { x.unwrap(); }\n".to_owned(),
                "`unwrap()`",
            ),
            ("a/src/lease.rs", "//! x\n// x.unwrap()\n".to_owned(), ""),
            (
                "tests/a/src/lease.rs",
                "//! x\nfn f() { x.unwrap(); }\n".to_owned(),
                "",
            ),
            (
                "a/src/lease.rs",
                "//! x\nfn f() { todo!() }\n".to_owned(),
                "answer with",
            ),
            (
                "a/src/lease.rs",
                "//! x\nfn f() { println!() }\n".to_owned(),
                "libraries log",
            ),
            (
                "deploy/src/lease.rs",
                "//! x\nfn f() { println!() }\n".to_owned(),
                "",
            ),
            (
                "a/src/lease.rs",
                "//! x\nfn f() { tokio::spawn(x) }\n".to_owned(),
                "tasks are started",
            ),
            (
                "a/src/lease.rs",
                "//! x\nfn f() { runtime.spawn(x) }\n".to_owned(),
                "tasks are started",
            ),
            (
                "a/src/lease.rs",
                "//! x\nfn f() { tracker.spawn_on(x, &y) }\n".to_owned(),
                "tasks are started",
            ),
            (
                "a/src/spawn.rs",
                "//! x\nfn f() { tokio::spawn(x) }\n".to_owned(),
                "",
            ),
            (
                "a/src/lease.rs",
                format!("//! x\n{}", "\n".repeat(600)),
                "601 lines",
            ),
        ] {
            let found = complaints(path, &text);
            let message = found.first().map_or("", |(_, what)| what.as_str());
            assert!(
                message.starts_with(expected) && found.is_empty() == expected.is_empty(),
                "{path}: {message:?}, not {expected:?}"
            );
        }
    }
}
