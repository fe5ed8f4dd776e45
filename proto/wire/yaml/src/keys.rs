//! Finds the keys of a YAML manifest that the conversion to JSON changes or drops. Syntax errors
//! are left to [`crate::to_json`].

use std::collections::BTreeSet;

use crate::encoding::decode;
use crate::json::key;
use crate::tree::{Kind, Tree};

const MAX_WARNINGS: usize = 100;

/// The warnings about a manifest's keys: at most 100 of each kind, sorted by line.
#[derive(Debug, Default)]
pub struct KeyWarnings {
    /// Keys that a mapping sets twice, as `line 9: key "foo" already set in map`. A key that
    /// overrides one from a merge (`<<`) is not a duplicate.
    pub duplicate: Vec<String>,
    /// Keys such as `no` and `010`, which become `false` and `8`.
    pub converted: Vec<String>,
}

/// Checks the first document.
pub fn check_keys(yaml: &[u8]) -> KeyWarnings {
    check(yaml, 1).unwrap_or_default()
}

/// Checks all documents.
pub fn check_keys_of_documents(yaml: &[u8]) -> KeyWarnings {
    check(yaml, usize::MAX).unwrap_or_default()
}

/// [`KeyWarnings::duplicate`] of the first document.
pub fn duplicate_keys(yaml: &[u8]) -> Vec<String> {
    check_keys(yaml).duplicate
}

/// Walks every mapping in the first `documents` documents, with `pending` as the stack of nodes to
/// visit. The warnings are collected as `(line, text)` in sets, which sorts them and removes the
/// repeats that aliases cause.
fn check(yaml: &[u8], documents: usize) -> Option<KeyWarnings> {
    let text = decode(yaml).ok()?;
    let mut tree = Tree::new(&text).ok()?;
    let roots = std::iter::from_fn(|| tree.next_document().ok().flatten());
    let mut pending = Vec::from_iter(roots.take(documents));
    let mut duplicate = BTreeSet::new();
    let mut converted = BTreeSet::new();
    while let Some(node) = pending.pop() {
        if node.kind != Kind::Mapping {
            pending.extend(tree.children(node));
            continue;
        }
        let mut seen = BTreeSet::new();
        // A mapping's children alternate between keys and values.
        for &[name, value] in tree.children(node).as_chunks::<2>().0 {
            let line = name.position.line;
            let written = tree.text(name).unwrap_or_default();
            let json_key = key(&tree, name);
            if json_key != written && converted.len() < MAX_WARNINGS {
                converted.insert((
                    line,
                    format!("{written:.256} is read as {json_key:?}; quote it to keep it"),
                ));
            }
            // The merge key `<<` may occur several times.
            let is_duplicate = json_key != "<<" && !seen.insert(json_key.clone());
            if is_duplicate && duplicate.len() < MAX_WARNINGS {
                let json_key = String::from_iter(json_key.chars().take(256));
                duplicate.insert((line, format!("{json_key:?} already set in map")));
            }
            pending.push(value);
        }
    }
    let [duplicate, converted] = [duplicate, converted].map(|found| {
        found
            .into_iter()
            .map(|(line, text)| format!("line {line}: key {text}"))
            .collect()
    });
    Some(KeyWarnings {
        duplicate,
        converted,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_change_or_collapse_are_named() {
        let yaml = b"n: 1\noff: 2\n'no': 3\n8080: 4\ntrue: 5\n---\n010: 6\n";
        let found = check_keys(yaml);
        assert_eq!(
            found.duplicate,
            [r#"line 2: key "false" already set in map"#]
        );
        assert_eq!(
            found.converted,
            [
                r#"line 1: key n is read as "false"; quote it to keep it"#,
                r#"line 2: key off is read as "false"; quote it to keep it"#
            ]
        );
        assert_eq!(check_keys_of_documents(yaml).converted.len(), 3);
    }
}
