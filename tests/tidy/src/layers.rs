//! Checks that a crate's modules import only from lower layers.
//!
//! The crate's root lists the layers from the top, as lines of the form
//! ``//! - `a`, `b::c`: purpose``. A file belongs to the innermost listed module that contains it.

use crate::circles::{Graph, ROOT};
use std::collections::BTreeMap;

/// Returns the files that are in no layer, and the imports between listed modules that do not lead
/// to a lower layer.
pub fn violations(root_text: &str, graph: &Graph) -> Vec<String> {
    let layers = root_text
        .lines()
        .filter_map(|line| line.strip_prefix("//! - ")?.split_once("`:"));
    let mut depths = BTreeMap::new();
    for (depth, (names, _)) in layers.enumerate() {
        depths.extend(
            names
                .split(", ")
                .map(|name| (name.trim_matches('`').replace("::", "/"), depth)),
        );
    }
    let mut found = Vec::new();
    for (file, imports) in graph.iter().filter(|(file, _)| *file != ROOT) {
        let Some((own, depth)) = module(&depths, file) else {
            // A file that only declares listed modules needs no layer of its own.
            let prefix = format!("{file}/");
            if !imports.is_empty() || !depths.keys().any(|name| name.starts_with(&prefix)) {
                found.push(format!("{file} is in no layer"));
            }
            continue;
        };
        for import in imports {
            let is_allowed = module(&depths, import)
                .is_some_and(|(other, other_depth)| other == own || other_depth > depth);
            if !is_allowed {
                found.push(format!("{file} imports {import}"));
            }
        }
    }
    found
}

/// Returns the innermost listed module that contains `file`, and the depth of its layer.
fn module<'a>(depths: &BTreeMap<String, usize>, file: &'a str) -> Option<(&'a str, usize)> {
    let mut ancestors = std::iter::successors(Some(file), |path| Some(path.rsplit_once('/')?.0));
    ancestors.find_map(|name| Some((name, *depths.get(name)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_lead_only_downward() {
        let root = "//! - `a`, `b`, `c::z`: the top.\n//! - `c`: the bottom.";
        for (file, import, expected) in [
            ("a/x", "c/y", ""),
            ("a/x", "a/y", ""),
            ("a", "b", "a imports b"),
            ("c/y", "a", "c/y imports a"),
            ("c/z", "c/y", ""),
            ("c/y", "c/z", "c/y imports c/z"),
            ("d", "c", "d is in no layer"),
        ] {
            let graph = Graph::from([(file.into(), [import.into()].into())]);
            assert_eq!(violations(root, &graph).concat(), expected);
        }
    }
}
