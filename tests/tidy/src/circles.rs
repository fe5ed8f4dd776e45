//! Import circles between the files of one crate.
//!
//! A file depends on the file that defines what it names: re-exports are followed. `a.rs` and the files under `a/` are one
//! concept and may name each other; a circle among those under `a/`, or one that leaves them, counts.

use crate::paths::{Named, named};
use std::collections::{BTreeMap, BTreeSet};

/// The files that each file depends on. A file is its path below `src/` without `.rs`; the crate's root is [`ROOT`].
pub type Graph = BTreeMap<String, BTreeSet<String>>;
pub const ROOT: &str = "crate";
/// Re-exports followed for one path.
const HOPS: u8 = 6;

/// The file that defines `path`, as `file` names it; `file` itself for what is not of this crate.
fn definer(files: &BTreeMap<&str, Vec<Named<'_>>>, file: &str, path: &[&str], hops: u8) -> String {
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
        return definer(files, &next, rest, hops);
    }
    match files[file].iter().find(|one| one.bound_as == Some(first)) {
        Some(import) if hops > 0 => {
            definer(files, file, &[&import.segments, rest].concat(), hops - 1)
        }
        _ => file.to_owned(),
    }
}

/// The graph of a crate, from each file's text.
pub fn graph(texts: &BTreeMap<String, String>) -> Graph {
    let files: BTreeMap<_, _> = texts
        .iter()
        .map(|(file, text)| (&**file, named(text)))
        .collect();
    let edges = files.iter().map(|(file, paths)| {
        let used = paths.iter().filter(|path| !path.exported);
        let others = used.map(|path| definer(&files, file, &path.segments, HOPS));
        (
            (*file).to_owned(),
            others.filter(|other| other != file).collect(),
        )
    });
    edges.collect()
}

fn reached<'a>(graph: &'a Graph, from: &str) -> BTreeSet<&'a String> {
    let (mut seen, mut next) = (BTreeSet::new(), Vec::from_iter(&graph[from]));
    while let Some(file) = next.pop() {
        if let Some(further) = graph.get(file).filter(|_| seen.insert(file)) {
            next.extend(further);
        }
    }
    seen
}

/// Each largest set of files that all depend on each other, with the dependencies among them.
pub fn circles(graph: &Graph) -> Vec<Graph> {
    let reach: BTreeMap<_, _> = graph
        .keys()
        .map(|file| (file, reached(graph, file)))
        .collect();
    let mut found = Vec::new();
    for (file, others) in &reach {
        let members: BTreeSet<String> = others
            .iter()
            .filter(|other| reach[*other].contains(file))
            .map(|other| (*other).clone())
            .collect();
        if members.first() != Some(file) {
            continue;
        }
        let mut circle: Graph = members
            .iter()
            .map(|one| (one.clone(), &graph[one] & &members))
            .collect();
        if members
            .iter()
            .skip(1)
            .all(|one| one.starts_with(&format!("{file}/")))
        {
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
    fn circles_are_found_in_code_and_nowhere_else() {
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
