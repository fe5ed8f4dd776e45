//! The layers of a crate's top-level modules. Its root lists them from the top, as lines of the form ``//! - `a`, `b`: purpose``.

use crate::circles::{Graph, ROOT};
use std::collections::BTreeMap;

/// The files that are in no layer, and the imports between top-level modules that do not lead to a lower layer.
pub fn violations(root_text: &str, graph: &Graph) -> Vec<String> {
    let layers = root_text
        .lines()
        .filter_map(|line| line.strip_prefix("//! - ")?.split_once(':'));
    let mut depths = BTreeMap::new();
    for (depth, (names, _)) in layers.enumerate() {
        depths.extend(
            names
                .split(", ")
                .map(|name| (name.trim_matches('`'), depth)),
        );
    }
    let mut found = Vec::new();
    for (file, imports) in graph.iter().filter(|(file, _)| *file != ROOT) {
        let Some(depth) = depths.get(module(file)) else {
            found.push(format!("{file} is in no layer"));
            continue;
        };
        for import in imports {
            let is_lower = depths
                .get(module(import))
                .is_some_and(|other| other > depth);
            if module(import) != module(file) && !is_lower {
                found.push(format!("{file} imports {import}"));
            }
        }
    }
    found
}

fn module(file: &str) -> &str {
    file.split_once('/').map_or(file, |(module, _)| module)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_lead_only_downward() {
        let root = "//! - `a`, `b`: the top.\n//! - `c`: the bottom.";
        for (file, import, expected) in [
            ("a/x", "c/y", ""),
            ("a/x", "a/y", ""),
            ("a", "b", "a imports b"),
            ("c/y", "a", "c/y imports a"),
            ("d", "c", "d is in no layer"),
        ] {
            let graph = Graph::from([(file.into(), [import.into()].into())]);
            assert_eq!(violations(root, &graph).concat(), expected);
        }
    }
}
