//! Checks that every crate that is linked into the program has a licence that `deny.toml` allows.
//! The test needs no network, and no tool other than cargo.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Returns the licences that are allowed for all crates, and the exceptions as (crate, licence).
fn allowed(repository_root: &Path) -> (BTreeSet<String>, BTreeSet<(String, String)>) {
    let text = std::fs::read_to_string(repository_root.join("deny.toml")).unwrap();
    let settings: toml::Table = text.parse().unwrap();
    let licences = &settings["licenses"];
    let texts = |value: &toml::Value| -> Vec<String> {
        let items = value.as_array().unwrap().iter();
        items
            .map(|item| item.as_str().unwrap().to_owned())
            .collect()
    };
    let exceptions = licences["exceptions"].as_array().unwrap().iter();
    let exceptions = exceptions.flat_map(|exception| {
        let name = exception["crate"].as_str().unwrap().to_owned();
        texts(&exception["allow"])
            .into_iter()
            .map(move |licence| (name.clone(), licence))
    });
    (
        texts(&licences["allow"]).into_iter().collect(),
        exceptions.collect(),
    )
}

#[test]
fn every_crate_has_an_allowed_licence() {
    let repository_root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let (everywhere, exceptions) = allowed(&repository_root);
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version", "1", "--offline", "--locked"])
        .args(["--filter-platform", "x86_64-unknown-linux-gnu"])
        .current_dir(&repository_root)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    assert!(packages.len() > 100, "only {} packages", packages.len());
    let mut refused = Vec::new();
    for package in packages {
        let name = package["name"].as_str().unwrap();
        // Skip a crate whose manifest has only a `license-file`. Its licence is declared in
        // `deny.toml`.
        let Some(licence) = package["license"].as_str() else {
            continue;
        };
        let expression = spdx::Expression::parse_mode(licence, spdx::ParseMode::LAX).unwrap();
        let fits = expression.evaluate(|requirement| {
            let id = requirement.to_string();
            // A trailing `+` means "or any later version", which includes the named version.
            let id = id.trim_end_matches('+').to_owned();
            everywhere.contains(&id) || exceptions.contains(&(name.to_owned(), id))
        });
        if !fits {
            refused.push(format!("{name}: {licence}"));
        }
    }
    assert_eq!(refused, Vec::<String>::new());
}
