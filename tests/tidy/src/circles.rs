//! Finds import cycles (*circles*) between the files of one crate.
//!
//! A file depends on each file that defines an item which it uses. Re-exports are followed to the
//! definition. One kind of cycle is allowed: between `a.rs` and its own submodules under `a/`. A
//! cycle among those submodules alone is still reported.
//!
//! `graph` builds the dependencies, with `defining_file` to resolve each path. `circles` then finds
//! the cycles.

use crate::paths::{SourcePath, paths_in};
use std::collections::{BTreeMap, BTreeSet};

/// The files that each file depends on. A file is named by its path below `src/` without `.rs`. The
/// crate's root is named [`ROOT`].
pub type Graph = BTreeMap<String, BTreeSet<String>>;
pub const ROOT: &str = "crate";
/// At most this many re-exports are followed for one path.
const MAX_HOPS: u8 = 6;

/// Returns the file that defines the item `path`, which is a Rust path that appears in `file`. For
/// an item of another crate, returns `file` itself. `files` has the Rust paths that appear in each
/// file.
///
/// Each recursive call enters one module, or follows one `use` and spends one of the `hops`. If the
/// root has `pub use a::A as Exported`:
///
/// ```text
/// file    path
/// b       crate::Exported
/// crate   Exported          not a module, so the `use` is followed
/// crate   a::A
/// a       A                 neither a module nor imported, so the result is `a`
/// ```
fn defining_file(
    files: &BTreeMap<&str, Vec<SourcePath<'_>>>,
    file: &str,
    path: &[&str],
    hops: u8,
) -> String {
    let Some((&first, rest)) = path.split_first() else {
        return file.to_owned();
    };
    let next = match first {
        "crate" => ROOT.to_owned(),
        "super" => file
            .rsplit_once('/')
            .map_or(ROOT, |(parent, _)| parent)
            .to_owned(),
        _ if file == ROOT => first.to_owned(),
        _ => format!("{file}/{first}"),
    };
    if files.contains_key(&*next) {
        return defining_file(files, &next, rest, hops);
    }
    // `first` is not a module of this crate, so look for a `use` that imports that name.
    match files[file]
        .iter()
        .find(|import| import.bound_as == Some(first))
    {
        Some(import) if hops > 0 => {
            defining_file(files, file, &[&import.segments, rest].concat(), hops - 1)
        }
        _ => file.to_owned(),
    }
}

/// The graph of a crate, from each file's text.
pub fn graph(texts: &BTreeMap<String, String>) -> Graph {
    let files: BTreeMap<_, _> = texts
        .iter()
        .map(|(file, text)| (&**file, paths_in(text)))
        .collect();
    let edges = files.iter().map(|(file, paths)| {
        // A `pub use` is not itself a dependency.
        let used = paths.iter().filter(|path| !path.exported);
        let others = used.map(|path| defining_file(&files, file, &path.segments, MAX_HOPS));
        (
            (*file).to_owned(),
            others.filter(|other| other != file).collect(),
        )
    });
    edges.collect()
}

/// Returns the files that `from` depends on, directly or indirectly.
fn reached<'a>(graph: &'a Graph, from: &str) -> BTreeSet<&'a String> {
    let (mut seen, mut next) = (BTreeSet::new(), Vec::from_iter(&graph[from]));
    while let Some(file) = next.pop() {
        let Some(further) = graph.get(file) else {
            continue;
        };
        let is_new = seen.insert(file);
        if is_new {
            next.extend(further);
        }
    }
    seen
}

/// Returns the cycles to report. Each is a strongly connected component: a maximal set of files
/// that all depend on each other, with the dependencies among them.
pub fn circles(graph: &Graph) -> Vec<Graph> {
    let reach: BTreeMap<_, _> = graph
        .keys()
        .map(|file| (file, reached(graph, file)))
        .collect();
    let mut found = Vec::new();
    for (file, others) in &reach {
        // The component of `file` has the files that `file` reaches and that reach `file` in turn.
        let members: BTreeSet<String> = others
            .iter()
            .filter(|other| reach[*other].contains(file))
            .map(|other| (*other).clone())
            .collect();
        // Handle each component only once, at its first file.
        if members.first() != Some(file) {
            continue;
        }
        let mut circle: Graph = members
            .iter()
            .map(|one| (one.clone(), &graph[one] & &members))
            .collect();
        let is_one_module = members
            .iter()
            .skip(1)
            .all(|one| one.starts_with(&format!("{file}/")));
        if is_one_module {
            // The component is `file` with its submodules. Search the submodules alone.
            circle.remove(*file);
            found.extend(circles(&circle));
        } else {
            found.push(circle);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cycles_are_found_but_not_through_comments_strings_or_tests() {
        // Each case sets the text of one file in the crate below, in which `a` uses `b` and `a/x`,
        // and `a/x` uses `a/y`. `expected` lists the files of the reported cycle.
        for (file, text, expected) in [
            ("b", "use crate::a::A;", "a b"),
            ("b", "use crate::{c, a::{self as x}};", "a b"),
            ("b", "fn f<'x>() { g('\"', super::a::f()) }", "a b"),
            ("b", "use crate::Exported;", "a b"),
            ("b", "use other::a::A; // crate::a::A", ""),
            ("b", r##"f("\" crate::a::A", r#"" crate::a::A"#)"##, ""),
            (
                "b",
                "#[cfg(test)] mod tests { fn f() {} use crate::a::A; }",
                "",
            ),
            ("b", "#[cfg(test)] mod tests; use crate::a::A;", "a b"),
            ("a/y", "use super::A;", ""),
            ("a/y", "use super::{A, x::X};", "a/x a/y"),
        ] {
            let files = [
                (ROOT, "pub use a::A as Exported;"),
                ("a", "use crate::b::B; use self::x::X;"),
                ("a/x", "use super::y::Y;"),
                ("a/y", ""),
                (file, text),
            ];
            let texts = files.map(|(file, text)| (file.to_owned(), text.to_owned()));
            let found = circles(&graph(&texts.into()));
            let names: Vec<String> = found.into_iter().flat_map(Graph::into_keys).collect();
            assert_eq!(names.join(" "), expected, "{text}");
        }
    }
}
