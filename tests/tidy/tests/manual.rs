//! Checks the repository's Markdown: no link is broken, every page is in an index, the README's
//! figures match the benchmarks, and the guide to migrating from k3s has its steps in a safe order.

use caravel_test_tidy::markdown::Page;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{read_dir, read_to_string};
use std::path::{Path, PathBuf};

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .canonicalize()
        .unwrap()
}

/// Every Markdown page below `dir`, except in hidden folders, build output and `node_modules`.
fn pages(dir: &Path) -> BTreeMap<PathBuf, Page> {
    let mut all = BTreeMap::new();
    for entry in read_dir(dir).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || matches!(name.as_str(), "target" | "node_modules") {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            all.append(&mut pages(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            let page = Page::parse(&read_to_string(&path).unwrap());
            all.insert(path, page);
        }
    }
    all
}

/// The file that a link on the page `from` names, if it exists, and the link's anchor.
fn resolve<'a>(from: &Path, link: &'a str) -> Option<(PathBuf, &'a str)> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    if file.is_empty() {
        return Some((from.to_owned(), anchor));
    }
    Some((from.parent()?.join(file).canonicalize().ok()?, anchor))
}

#[test]
fn every_link_and_anchor_resolves() {
    let pages = pages(&repository_root());
    assert!(pages.contains_key(&repository_root().join("docs/README.md")));
    let mut broken = Vec::new();
    for (path, page) in &pages {
        for link in &page.links {
            let resolves = resolve(path, link).is_some_and(|(file, anchor)| {
                let has_anchor = |target: &Page| target.anchors.contains(anchor);
                anchor.is_empty() || pages.get(&file).is_some_and(has_anchor)
            });
            if !resolves {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn every_page_is_in_an_index() {
    let pages = pages(&repository_root().join("docs"));
    let indexes =
        ["docs/README.md", "docs/adr/README.md"].map(|index| repository_root().join(index));
    let mut listed = BTreeSet::from([indexes[0].clone()]);
    for index in &indexes {
        let links = pages[index].links.iter();
        listed.extend(links.filter_map(|link| Some(resolve(index, link)?.0)));
    }
    let missing: Vec<_> = pages
        .keys()
        .filter(|page| !listed.contains(*page))
        .collect();
    assert!(
        missing.is_empty(),
        "add these to docs/README.md or docs/adr/README.md: {missing:#?}"
    );
}

/// k3s's uninstaller deletes its local volumes and its datastore.
#[test]
fn the_migration_from_k3s_uninstalls_it_last() {
    let page = read_to_string(repository_root().join("docs/start/k3s.md")).unwrap();
    let page = page.to_lowercase();
    let positions = [
        "**save your volumes.**",
        "**restore your volumes.**",
        "uninstall k3s",
        "k3s-uninstall.sh",
    ]
    .map(|text| page.find(text).expect(text));
    assert!(
        positions.is_sorted(),
        "docs/start/k3s.md must save and restore the volumes before it uninstalls k3s"
    );
}

/// The numbers in a piece of text, as written.
fn figures(text: &str) -> Vec<&str> {
    text.split(|letter: char| !letter.is_ascii_digit() && !matches!(letter, ',' | '.'))
        .map(|figure| figure.trim_matches([',', '.']))
        .filter(|figure| !figure.is_empty())
        .collect()
}

/// The first figure in each cell of each table row, without the cell that names the row.
fn rows(text: &str) -> Vec<Vec<&str>> {
    let rows = text.lines().filter(|line| line.starts_with("| "));
    rows.map(|row| {
        let cells = row.split('|').skip(2);
        cells
            .filter_map(|cell| figures(cell).first().copied())
            .collect()
    })
    .filter(|row: &Vec<&str>| !row.is_empty())
    .collect()
}

#[test]
fn the_figures_of_the_readme_are_those_of_the_benchmarks() {
    let readme = read_to_string(repository_root().join("README.md")).unwrap();
    let benchmarks = read_to_string(repository_root().join("docs/benchmarks.md")).unwrap();
    let measured = rows(&benchmarks);
    let quoted = rows(&readme);
    assert!(!quoted.is_empty(), "README.md has no table of figures");
    for row in quoted {
        let has_all = |source: &Vec<&str>| row.iter().all(|figure| source.contains(figure));
        assert!(
            measured.iter().any(has_all),
            "README.md quotes {row:?}, but no row of docs/benchmarks.md has these figures"
        );
    }
}
