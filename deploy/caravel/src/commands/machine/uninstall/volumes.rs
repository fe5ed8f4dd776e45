//! Names the claims whose local volumes are on this machine. The names come from the volumes'
//! directories, because the cluster may no longer be reachable.

use super::owned::FilePattern;
use std::path::Path;

/// Prints the heading and one line for each volume, if there are any.
pub(super) fn print(heading: &str, volumes: &[FilePattern]) {
    let paths = volumes.iter().flat_map(FilePattern::paths);
    let mut lines = Vec::from_iter(paths.map(|path| describe(&path)));
    if lines.is_empty() {
        return;
    }
    lines.sort();
    println!("{heading}");
    for line in lines {
        println!("    {line}");
    }
}

/// Describes a directory that is named `VOLUME_NAMESPACE_CLAIM`.
fn describe(directory: &Path) -> String {
    let name = directory.file_name().unwrap_or_default().to_string_lossy();
    let claim = Vec::from_iter(name.split('_').skip(1)).join("/");
    format!("{claim} in {}", directory.display())
}
