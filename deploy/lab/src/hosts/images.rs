//! Gives every node of a lab (a test cluster on one machine) the image archives that the node
//! imports when it starts.
//!
//! The archives are copied once for the lab, and hard-linked into each node that has no disk of its
//! own. A change to a file in the lab therefore never affects the original.

use crate::layout::Layout;
use crate::record::Record;
use anyhow::Context as _;
use std::fs;
use std::path::{Path, PathBuf};

/// The directory from which a node imports archives at its start.
pub const IMAGES: &str = "/var/lib/caravel/node/images";

/// Where `make images` leaves its archives.
const DEFAULT_DIR: &str = "/var/lib/caravel-lab/images";

/// Returns `given`. If `given` is empty and `DEFAULT_DIR` exists, returns that directory instead.
pub fn or_default(given: Vec<PathBuf>) -> Vec<PathBuf> {
    if given.is_empty() && Path::new(DEFAULT_DIR).is_dir() {
        vec![DEFAULT_DIR.into()]
    } else {
        given
    }
}

/// Puts the `given` archives, and those in the `given` directories, into every node's images
/// directory. `record` describes the lab's hosts, and `layout` locates their files.
pub fn distribute(layout: &Layout, record: &Record, given: &[PathBuf]) -> anyhow::Result<()> {
    let shared = layout.dir().join("images");
    let copies = copy_archives(given, &shared)?;
    for node in record.workers() {
        let dir = layout
            .host_file(&node.name, IMAGES)
            .context("the images directory")?;
        fs::create_dir_all(&dir)?;
        for copy in &copies {
            // `caravel uninstall` recognizes the lab's archives by this prefix.
            let name = copy.file_name().unwrap_or_default().display();
            let to = dir.join(format!("caravel-lab-{name}"));
            // A hard link cannot reach a node that has a disk of its own.
            let added = if record.disk_size.is_some() {
                fs::copy(copy, &to).map(drop)
            } else {
                fs::hard_link(copy, &to)
            };
            added.with_context(|| format!("add {} as {}", copy.display(), to.display()))?;
        }
    }
    Ok(())
}

/// Copies the archives into `to`, each under a unique name. If two archives have the same name, the
/// later one gets a suffix that makes it sort last. A node imports archives in name order, so the
/// later archive's images replace those of the earlier one.
fn copy_archives(given: &[PathBuf], to: &Path) -> anyhow::Result<Vec<PathBuf>> {
    fs::create_dir_all(to).with_context(|| format!("make {}", to.display()))?;
    let mut copies: Vec<PathBuf> = Vec::new();
    for archive in archives(given)? {
        let name = archive.file_name().unwrap_or_default().to_string_lossy();
        let (stem, extension) = name.split_once('.').unwrap_or((&name, "tar"));
        let mut copy = to.join(&*name);
        let mut number = 1;
        while copies.contains(&copy) {
            number += 1;
            copy = to.join(format!("{stem}~{number}.{extension}"));
        }
        fs::copy(&archive, &copy)
            .with_context(|| format!("copy {} to {}", archive.display(), copy.display()))?;
        copies.push(copy);
    }
    Ok(copies)
}

fn archives(given: &[PathBuf]) -> anyhow::Result<Vec<PathBuf>> {
    let mut archives = Vec::new();
    for path in given {
        if !path.is_dir() {
            archives.push(path.clone());
            continue;
        }
        let files = fs::read_dir(path).with_context(|| format!("read {}", path.display()))?;
        let mut files: Vec<PathBuf> = files
            .flatten()
            .map(|file| file.path())
            .filter(|path| path.is_file() && is_complete_archive(path))
            .collect();
        files.sort();
        archives.extend(files);
    }
    Ok(archives)
}

fn is_complete_archive(path: &Path) -> bool {
    let name = path.to_string_lossy();
    name.contains(".tar") && !name.ends_with(".part")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archives_of_the_same_name_are_all_copied_and_originals_are_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        for (path, text) in [("a/x.tar", "one"), ("b/x.tar", "two"), ("b/x.tar.part", "")] {
            fs::create_dir_all(at(path).parent().unwrap()).unwrap();
            fs::write(at(path), text).unwrap();
        }
        let copies = copy_archives(&[at("a"), at("b"), at("a/x.tar")], &at("lab")).unwrap();
        let texts: Vec<_> = copies
            .iter()
            .map(|copy| fs::read_to_string(copy).unwrap())
            .collect();
        assert_eq!(texts, ["one", "two", "one"]);
        assert!(copies.is_sorted(), "{copies:?}");
        for copy in copies {
            fs::write(copy, "changed in the lab").unwrap();
        }
        assert_eq!(fs::read_to_string(at("a/x.tar")).unwrap(), "one");
        assert_eq!(fs::read_to_string(at("b/x.tar")).unwrap(), "two");
    }
}
