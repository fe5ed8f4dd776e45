//! Checks that the workspace's source files and manifests follow the project's style rules.

use caravel_test_tidy::{circles, layers, paths};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .canonicalize()
        .unwrap()
}

fn read_manifest(dir: &str) -> toml::Table {
    read_to_string(workspace_root().join(dir).join("Cargo.toml"))
        .unwrap()
        .parse()
        .unwrap()
}

fn members() -> BTreeSet<String> {
    read_manifest("")["workspace"]["members"]
        .clone()
        .try_into()
        .unwrap()
}

/// The text of each Rust file under `dir`. The key is the file's relative path, without `.rs`.
fn read_texts(dir: &Path) -> BTreeMap<String, String> {
    let mut files = Vec::new();
    collect_rust_files(dir, &mut files);
    let read = |file: &PathBuf| {
        let name = file.strip_prefix(dir).unwrap().with_extension("");
        (name.display().to_string(), read_to_string(file).unwrap())
    };
    files.iter().map(read).collect()
}

/// The text of a crate's files, without its tests. The key of `lib.rs` or `main.rs` is
/// [`circles::ROOT`].
fn non_test_texts(member: &str) -> BTreeMap<String, String> {
    let mut texts = read_texts(&workspace_root().join(member).join("src"));
    texts.retain(|file, _| !file.ends_with("tests") && !file.contains("tests/"));
    let root = texts.remove("lib").or_else(|| texts.remove("main"));
    texts.insert(circles::ROOT.into(), root.unwrap_or_default());
    texts
}

fn collect_rust_files(dir: &Path, into: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            if !matches!(&*name, "target" | "node_modules") && !name.starts_with('.') {
                collect_rust_files(&path, into);
            }
        } else if name.ends_with(".rs") {
            into.push(path);
        }
    }
}

#[test]
fn every_source_file_follows_the_style_rules() {
    let root = workspace_root();
    let mut files = Vec::new();
    collect_rust_files(&root, &mut files);
    assert!(
        files.len() > 50,
        "only {} files found under {}",
        files.len(),
        root.display()
    );
    let mut report = Vec::new();
    for file in files {
        let path = file
            .strip_prefix(&root)
            .unwrap()
            .to_string_lossy()
            .into_owned();
        let text = read_to_string(&file).unwrap();
        for (line, what) in caravel_test_tidy::complaints(&path, &text) {
            report.push(format!("{path}:{line}: {what}"));
        }
    }
    assert!(
        report.is_empty(),
        "{} violations:\n{}",
        report.len(),
        report.join("\n")
    );
}

/// Only files are counted, because the folder `a/` belongs to the module `a.rs`.
#[test]
fn no_folder_has_more_than_twenty_modules() {
    let mut files = Vec::new();
    collect_rust_files(&workspace_root(), &mut files);
    let mut counts = BTreeMap::new();
    for folder in files.iter().filter_map(|file| file.parent()) {
        *counts.entry(folder).or_insert(0) += 1;
    }
    counts.retain(|_, count| *count > 20);
    assert!(
        counts.is_empty(),
        "group the modules of these folders by the path that the data takes: {counts:#?}"
    );
}

const CIRCLES_HEAD: &str = "\
# Import circles that are tolerated: a crate, then its files (`crate` is lib.rs or main.rs). A circle may shrink, not grow.
# Write this list again: CIRCLES=write cargo test -p caravel-test-tidy --test house circle -- --nocapture
";

/// A *circle* is an import cycle: a set of files that all depend on each other. Each cycle must be
/// a subset of one that `circles.txt` lists.
#[test]
fn there_are_no_new_import_circles() {
    let list_path = workspace_root().join("tests/tidy/circles.txt");
    let old_list = read_to_string(&list_path).unwrap();
    let mut rewritten_list = CIRCLES_HEAD.to_owned();
    let mut new_circles = String::new();
    for member in members() {
        let texts = non_test_texts(&member);
        for circle in circles::circles(&circles::graph(&texts)) {
            let files = Vec::from_iter(circle.keys().cloned());
            let line = format!("{member}: {}\n", files.join(" "));
            print!("{line}");
            for (file, others) in &circle {
                println!("    {file} -> {others:?}");
            }
            if !is_tolerated(&old_list, &member, &files) {
                new_circles += &line;
            }
            rewritten_list += &line;
        }
    }
    if std::env::var("CIRCLES").is_ok_and(|verb| verb == "write") {
        std::fs::write(list_path, rewritten_list).unwrap();
        return;
    }
    assert!(
        new_circles.is_empty(),
        "import circles that tests/tidy/circles.txt lacks; move what the files share to a lower file:\n{new_circles}"
    );
}

/// Whether one line of `list` has all these `files` of the crate `member`.
fn is_tolerated(list: &str, member: &str, files: &[String]) -> bool {
    let prefix = format!("{member}: ");
    let mut lines_of_member = list.lines().filter_map(|line| line.strip_prefix(&prefix));
    lines_of_member.any(|line| {
        let listed = Vec::from_iter(line.split(' '));
        files.iter().all(|file| listed.contains(&file.as_str()))
    })
}

/// The dependencies in `package.metadata.cargo-machete.ignored`.
fn ignored_dependencies(manifest: &toml::Table) -> Vec<String> {
    let list = manifest["package"]
        .get("metadata")
        .and_then(|metadata| metadata.get("cargo-machete"))
        .and_then(|machete| machete.get("ignored"));
    match list {
        Some(list) => list.clone().try_into().unwrap(),
        None => Vec::new(),
    }
}

/// A dependency that only generated code names, or that only enables a feature, must be listed as
/// for cargo-machete: `[package.metadata.cargo-machete] ignored = [..]`.
#[test]
fn every_dependency_is_used() {
    let keys = |table: &toml::Value| Vec::from_iter(table.as_table().unwrap().keys().cloned());
    let mut unused_in_workspace = keys(&read_manifest("")["workspace"]["dependencies"]);
    let mut unused = Vec::new();
    for member in members() {
        let manifest = read_manifest(&member);
        let texts = read_texts(&workspace_root().join(&member));
        let tokens: Vec<&str> = texts
            .values()
            .flat_map(|text| paths::tokens(text))
            .collect();
        // A crate counts as used if its name follows `use` or precedes `::`.
        let used: BTreeSet<&str> = tokens
            .windows(3)
            .filter_map(|window| match window {
                ["use", name, _] | [_, name, "::"] => Some(*name),
                _ => None,
            })
            .collect();
        let ignored = ignored_dependencies(&manifest);
        let tables = ["dependencies", "dev-dependencies", "build-dependencies"];
        for name in tables
            .iter()
            .filter_map(|table| manifest.get(*table))
            .flat_map(keys)
        {
            unused_in_workspace.retain(|other| *other != name);
            if !used.contains(&*name.replace('-', "_")) && !ignored.contains(&name) {
                unused.push(format!("{member}/Cargo.toml: {name}"));
            }
        }
    }
    unused.extend(
        unused_in_workspace
            .iter()
            .map(|name| format!("Cargo.toml: {name}")),
    );
    assert!(
        unused.is_empty(),
        "remove these unused dependencies:\n{}",
        unused.join("\n")
    );
}

/// The top-level folders. A crate may depend on crates in its own folder and in earlier folders.
/// Dev-dependencies are exempt.
const LAYERS: [&str; 6] = ["proto", "metrics", "control", "node", "deploy", "tests"];

#[test]
fn dependencies_between_folders_point_one_way() {
    let layer_of = |path: &str| {
        let is_inside = |folder: &&str| Path::new(path).starts_with(folder);
        let layer = LAYERS.iter().position(is_inside);
        layer.unwrap_or_else(|| panic!("{path} is in none of {LAYERS:?}"))
    };
    let mut member_by_name: BTreeMap<String, String> = BTreeMap::new();
    for member in members() {
        let manifest = read_manifest(&member);
        let name = manifest["package"]["name"].as_str().unwrap();
        member_by_name.insert(name.to_owned(), member);
    }
    let mut upward = Vec::new();
    for member in member_by_name.values() {
        let manifest = read_manifest(member);
        let dependencies = ["dependencies", "build-dependencies"]
            .into_iter()
            .filter_map(|table| manifest.get(table)?.as_table())
            .flat_map(toml::Table::keys)
            .filter_map(|name| member_by_name.get(name));
        for dependency in dependencies {
            if layer_of(dependency) > layer_of(member) {
                upward.push(format!("{member} depends on {dependency}"));
            }
        }
    }
    assert!(
        upward.is_empty(),
        "dependencies must follow {}; move a crate, or the code that they share:\n{}",
        LAYERS.join(" <- "),
        upward.join("\n")
    );
}

/// `docs/project/pools.md` has tables of resource limits. The last column of each row must name
/// existing Rust tests, or scripts in `tests/e2e`.
#[test]
fn every_documented_limit_names_an_existing_test() {
    let code: String = read_texts(&workspace_root()).into_values().collect();
    let folders = std::fs::read_dir(workspace_root().join("tests/e2e")).unwrap();
    let folders: Vec<PathBuf> = folders.map(|entry| entry.unwrap().path()).collect();
    let exists = |name: &str| {
        let name = name.rsplit('/').next().unwrap_or(name);
        code.contains(&format!("fn {name}("))
            || folders.iter().any(|folder| folder.join(name).is_file())
    };
    let limits = read_to_string(workspace_root().join("docs/project/pools.md")).unwrap();
    let rows = limits
        .lines()
        .filter(|line| line.starts_with("| ") && !line.ends_with("| Test |"));
    for row in rows {
        let last_cell = row.trim_end_matches('|').rsplit('|').next().unwrap();
        // The names are in backticks, so every second part is a name.
        let names: Vec<&str> = last_cell.split('`').skip(1).step_by(2).collect();
        assert!(
            !names.is_empty() && names.into_iter().all(exists),
            "docs/project/pools.md names no existing test: {row}"
        );
    }
}

/// Different YAML parsers read `no` and `0644` differently, and only `caravel-yaml` limits the
/// expansion of aliases.
#[test]
fn only_caravel_yaml_depends_on_a_yaml_parser() {
    for member in members()
        .iter()
        .filter(|member| *member != "proto/wire/yaml")
    {
        let manifest = read_manifest(member);
        let tables = ["dependencies", "dev-dependencies", "build-dependencies"];
        let tables = tables
            .iter()
            .filter_map(|table| manifest.get(*table)?.as_table());
        for name in tables.flat_map(toml::Table::keys) {
            // These words occur in the names of the known YAML parser crates.
            let is_parser = ["yaml", "yml", "saphyr", "granit", "norway"]
                .iter()
                .any(|word| name.contains(word));
            assert!(
                !is_parser || name == "caravel-yaml",
                "{member} depends on {name}: use caravel-yaml"
            );
        }
    }
}

/// The `lib.rs` of each of these crates arranges the crate's modules in layers.
#[test]
fn layered_crates_import_only_downward() {
    for member in ["control/apiserver", "node/agent"] {
        let texts = non_test_texts(member);
        let violations = layers::violations(&texts[circles::ROOT], &circles::graph(&texts));
        assert!(
            violations.is_empty(),
            "against the layers in {member}/src/lib.rs: {violations:#?}"
        );
    }
}

#[test]
fn only_the_top_layers_use_the_api_server_type() {
    let top_layers = [circles::ROOT, "server/offline", "server/assembly", "server"];
    let mut texts = non_test_texts("control/apiserver");
    texts.retain(|file, text| !top_layers.contains(&file.as_str()) && text.contains("ApiServer"));
    let offenders = Vec::from_iter(texts.into_keys());
    assert!(
        offenders.is_empty(),
        "take a struct of the inputs that the code reads, not ApiServer: {offenders:?}"
    );
}

/// anyhow's `{error:#}` prints a cause twice if the error's own message already includes that
/// cause.
#[test]
fn error_messages_do_not_repeat_their_cause() {
    let mut offenders = Vec::new();
    for member in [
        "control/server",
        "deploy/bootstrap",
        "deploy/caravel",
        "deploy/diagnostics",
    ] {
        for (file, text) in non_test_texts(member) {
            let before_tests = text.split("\nmod tests {").next().unwrap();
            if before_tests.contains("{error:#}") {
                offenders.push(format!("{member}/src/{file}.rs"));
            }
        }
    }
    assert!(
        offenders.is_empty(),
        "use caravel_client::describe in {offenders:#?}"
    );
}

/// Whether a `Result` in the code has text as its error type.
fn has_text_error(code: &str) -> bool {
    // Remove arrows, whose `>` is not a bracket, as well as `'static`, whitespace and trailing
    // commas.
    let code = code.replace("->", "").replace("'static", "");
    let code = String::from_iter(code.split_whitespace()).replace(",>", ">");
    code.match_indices("Result<").any(|(offset, opening)| {
        let arguments = &code[offset + opening.len()..];
        from_second_argument(arguments).is_some_and(|error_type| {
            ["String>", "&str>", "Cow<"]
                .iter()
                .any(|text_type| error_type.starts_with(*text_type))
        })
    })
}

/// Skips the first of a list of type arguments, and returns the code after its comma.
fn from_second_argument(arguments: &str) -> Option<&str> {
    let mut depth = 0;
    for (offset, character) in arguments.char_indices() {
        match character {
            '<' | '(' | '[' => depth += 1,
            '>' if depth == 0 => break,
            '>' | ')' | ']' => depth -= 1,
            ',' if depth == 0 => return Some(&arguments[offset + 1..]),
            _ => {}
        }
    }
    None
}

/// Whether other crates can name `item`, which is defined or re-exported in `file`. For the file
/// `a/b`, one of these must hold:
///
/// - `a` has `pub mod b;`, and `a` is itself reachable from other crates.
/// - An ancestor has a `pub use` of `b::item`, or of the public module `b`, and that ancestor is
///   itself reachable.
fn is_exported(texts: &BTreeMap<String, String>, file: &str, item: &str) -> bool {
    if file == circles::ROOT {
        return true;
    }
    let (parent, module) = file.rsplit_once('/').unwrap_or((circles::ROOT, file));
    let declaration = format!("\npub mod {module};");
    let is_public = texts
        .get(parent)
        .is_some_and(|text| text.contains(&declaration));
    if is_public && is_exported(texts, parent, item) {
        return true;
    }
    for (other, text) in texts {
        let is_ancestor = other == circles::ROOT || file.starts_with(&format!("{other}/"));
        if !is_ancestor {
            continue;
        }
        for after_pub_use in text.split("\npub use ").skip(1) {
            let words = identifiers(after_pub_use.split(';').next().unwrap());
            // `pub use b::item;` exports the item, and `pub use a::b;` exports its whole module.
            let names_item = words.contains(&item) && words.contains(&module);
            let names_module = is_public && words.last() == Some(&module);
            if (names_item || names_module) && is_exported(texts, other, item) {
                return true;
            }
        }
    }
    false
}

fn identifiers(code: &str) -> Vec<&str> {
    let words = code.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.filter(|word| !word.is_empty()).collect()
}

/// The name of the public function or associated type that begins on `line`, if it has text as its
/// error type. `code` is the rest of the file, from the start of that line.
fn item_with_text_error<'a>(line: &'a str, code: &str) -> Option<&'a str> {
    // A signature can span several lines.
    let signature = code.split(['{', '=']).next().unwrap();
    let words = identifiers(line);
    match words[..] {
        ["pub", "fn", name, ..] | ["pub", "async" | "const", "fn", name, ..] => {
            has_text_error(signature).then_some(name)
        }
        ["type", name @ ("Err" | "Error"), "String"]
        | ["type", name @ ("Err" | "Error"), "static", "str"] => Some(name),
        _ => None,
    }
}

/// The lines of `file` that begin an exported item with text as its error type.
fn exported_text_errors<'a>(texts: &'a BTreeMap<String, String>, file: &str) -> Vec<&'a str> {
    let mut found = Vec::new();
    // The names in the header of the current `impl` block. It is empty outside such a block.
    let mut impl_header = Vec::new();
    let mut rest = texts[file].as_str();
    while let Some((line, after)) = rest.split_once('\n') {
        if line.starts_with("impl") {
            impl_header = identifiers(line);
        } else if line == "}" {
            impl_header.clear();
        }
        if let Some(item) = item_with_text_error(line, rest) {
            // A free function is exported by its own name. An item of an `impl` block counts as
            // exported if a type or trait in the block's header is exported.
            let leaves_crate = if impl_header.is_empty() {
                is_exported(texts, file, item)
            } else {
                impl_header
                    .iter()
                    .any(|name| is_exported(texts, file, name))
            };
            if leaves_crate {
                found.push(line.trim());
            }
        }
        rest = after;
    }
    found
}

/// A public function, a public method, or an implementation of `FromStr` or `TryFrom` must not have
/// a string as its error type. The check does not resolve type aliases, and ignores fields and
/// other trait methods.
#[test]
fn errors_that_leave_a_crate_are_typed() {
    assert!(has_text_error(
        "fn f() -> Result<\n(u8, u8),\n&'static str,\n>"
    ));
    assert!(!has_text_error("fn f() -> Result<Map<u8, String>, Error>"));
    let mut offenders = Vec::new();
    for member in members() {
        if member.starts_with("tests/")
            || !workspace_root().join(&member).join("src/lib.rs").exists()
        {
            continue;
        }
        let texts = non_test_texts(&member);
        for file in texts.keys() {
            for line in exported_text_errors(&texts, file) {
                offenders.push(format!("{member}/src/{file}.rs: {line}"));
            }
        }
    }
    assert!(
        offenders.is_empty(),
        "return an error type, or make these pub(crate): {offenders:#?}"
    );
}
