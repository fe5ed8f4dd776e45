//! The comments in Rust source and the pages of the manual use the field's standard words.

use caravel_test_tidy::words;
use std::fs::{read_dir, read_to_string};
use std::path::Path;

/// Appends the findings in the files below `dir`. The decision records keep their original text.
fn check(dir: &Path, is_manual: bool, report: &mut Vec<String>) {
    for entry in read_dir(dir).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || matches!(name.as_str(), "target" | "node_modules" | "adr") {
            continue;
        }
        let mut findings = Vec::new();
        if entry.file_type().unwrap().is_dir() {
            check(&path, is_manual || name == "docs", report);
        } else if name.ends_with(".rs") {
            findings = words::in_comments(&read_to_string(&path).unwrap());
        } else if is_manual && name.ends_with(".md") {
            for (number, line) in (1..).zip(read_to_string(&path).unwrap().lines()) {
                findings.extend(words::paraphrase(line).map(|advice| (number, advice)));
            }
        }
        for (number, advice) in findings {
            report.push(format!("{}:{number}: {advice}", path.display()));
        }
    }
}

#[test]
fn comments_and_the_manual_have_no_forbidden_paraphrase() {
    let repository_root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut report = Vec::new();
    check(&repository_root.canonicalize().unwrap(), false, &mut report);
    assert!(report.is_empty(), "see STYLE.md:\n{}", report.join("\n"));
}
