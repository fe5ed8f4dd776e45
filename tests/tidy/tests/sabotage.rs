//! The Cargo feature `sabotage` adds deliberate bugs to the store, to check that the tests detect
//! them. This test makes sure that no manifest enables the feature, so that no release has it.

use std::path::Path;

/// The manifests that may declare the feature, each with the exact line of its declaration.
const DECLARATIONS: [(&str, &str); 3] = [
    ("control/store/Cargo.toml", "sabotage = []"),
    (
        "tests/sim/Cargo.toml",
        r#"sabotage = ["caravel-store/sabotage"]"#,
    ),
    (
        "deploy/caravel/Cargo.toml",
        r#"sabotage = ["caravel-store/sabotage"]"#,
    ),
];

fn manifests(dir: &Path, found: &mut Vec<std::path::PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() && !matches!(&*name, "target" | "node_modules") && !name.starts_with('.') {
            manifests(&path, found);
        } else if name == "Cargo.toml" {
            found.push(path);
        }
    }
}

#[test]
fn no_manifest_enables_the_sabotage_feature() {
    let repository_root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let repository_root = repository_root.canonicalize().unwrap();
    let mut found = Vec::new();
    manifests(&repository_root, &mut found);
    let mut mentions = 0;
    for file in found {
        let path = file
            .strip_prefix(&repository_root)
            .unwrap()
            .to_string_lossy();
        let text = std::fs::read_to_string(&file).unwrap();
        let lines = text.lines().map(str::trim);
        for line in lines.filter(|line| line.contains("sabotage") && !line.starts_with('#')) {
            let harmless = DECLARATIONS
                .iter()
                .any(|(file, feature)| *file == path && *feature == line)
                || line == r#"required-features = ["sabotage"]"#
                || line == r#"name = "sabotage""#;
            assert!(harmless, "{path}: {line}");
            mentions += 1;
        }
    }
    assert!(
        mentions >= DECLARATIONS.len(),
        "the features were not found"
    );
}
