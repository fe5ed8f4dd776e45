//! Finds the manifest files below a directory, and reads them. All functions here do blocking I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

const MAX_FILES: usize = 1000;
const MAX_ENTRIES: usize = 10_000;
const MAX_DEPTH: usize = 8;
const MAX_MIB: u64 = 16;

/// A file's device, inode, size and ctime (seconds and nanoseconds). A different stamp means that
/// the content may have changed. The mtime is not used, because immutable operating systems give
/// all files the same fixed mtime.
pub(super) type Stamp = (u64, u64, u64, i64, i64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Scanned {
    File(PathBuf, Stamp),
    /// A manifest `NAME` that is disabled by a file `NAME.skip` in the same directory.
    Skipped,
    /// A file or directory that cannot be used, and why.
    Unreadable(String),
}

/// The results of a scan, by relative path. The scanned directory itself is `.`.
pub(super) type Listing = BTreeMap<String, Scanned>;

/// Lists the manifests below `root`. Returns `None` if `root` does not exist.
pub(super) fn scan(root: &Path) -> Option<Listing> {
    let mut walk = Walk::default();
    match fs::metadata(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => walk.mark_unreadable("", error),
        Ok(meta) => walk.directory(root, "", &meta),
    }
    Some(walk.listing)
}

#[derive(Default)]
struct Walk {
    listing: Listing,
    /// The device and inode of each visited directory, because symbolic links may lead to the same
    /// directory twice or form a loop.
    visited: BTreeSet<(u64, u64)>,
    entries: usize,
}

impl Walk {
    fn mark_unreadable(&mut self, name: &str, why: impl ToString) {
        let name = if name.is_empty() { "." } else { name };
        let found = Scanned::Unreadable(why.to_string());
        self.listing.insert(name.to_owned(), found);
    }

    fn directory(&mut self, dir: &Path, relative: &str, meta: &Metadata) {
        if !self.visited.insert((meta.dev(), meta.ino())) {
            return;
        }
        if relative.split('/').count() > MAX_DEPTH {
            return self
                .mark_unreadable(relative, format!("more than {MAX_DEPTH} directories deep"));
        }
        let room = MAX_ENTRIES - self.entries;
        let names = fs::read_dir(dir).and_then(|entries| {
            let names = entries.take(room + 1).map(|entry| Ok(entry?.file_name()));
            names.collect::<io::Result<BTreeSet<_>>>()
        });
        let names = match names {
            Ok(names) if names.len() <= room => names,
            Ok(_) => {
                return self.mark_unreadable(relative, format!("more than {MAX_ENTRIES} entries"));
            }
            Err(error) => return self.mark_unreadable(relative, error),
        };
        self.entries += names.len();
        for name in &names {
            let (path, text) = (dir.join(name), name.to_string_lossy());
            if text.starts_with('.') {
                continue;
            }
            let relative = Path::new(relative).join(name);
            let relative = relative.to_string_lossy();
            let mut skip = name.clone();
            skip.push(".skip");
            let found = match fs::metadata(&path) {
                Ok(meta) if meta.is_dir() => {
                    self.directory(&path, &relative, &meta);
                    continue;
                }
                _ if !is_manifest(&path) => continue,
                _ if names.contains(&skip) => Scanned::Skipped,
                Ok(meta) if meta.is_file() => Scanned::File(path, stamp(&meta)),
                Ok(_) => Scanned::Unreadable("not a regular file".into()),
                Err(error) => Scanned::Unreadable(error.to_string()),
            };
            if self.listing.len() >= MAX_FILES {
                let why = format!("more than {MAX_FILES} files; the rest are ignored");
                return self.mark_unreadable("", why);
            }
            self.listing.insert(relative.into_owned(), found);
        }
    }
}

fn is_manifest(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    let known = ["yaml", "yml", "json"];
    known
        .iter()
        .any(|suffix| extension.eq_ignore_ascii_case(suffix))
}

fn stamp(meta: &Metadata) -> Stamp {
    let (seconds, nanoseconds) = (meta.ctime(), meta.ctime_nsec());
    (meta.dev(), meta.ino(), meta.len(), seconds, nanoseconds)
}

/// Returns the file's content, or `None` if the file has changed since the scan that returned
/// `scanned_stamp`.
pub(super) fn read(path: &Path, scanned_stamp: Stamp) -> io::Result<Option<Vec<u8>>> {
    let mut options = fs::OpenOptions::new();
    // Do not block if a FIFO has replaced the file.
    options.read(true).custom_flags(nix::libc::O_NONBLOCK);
    let file = options.open(path)?;
    if file.metadata()?.len() > MAX_MIB << 20 {
        return Err(io::Error::other(format!("larger than {MAX_MIB} MiB")));
    }
    let mut bytes = Vec::new();
    (&file).take(MAX_MIB << 20).read_to_end(&mut bytes)?;
    Ok((stamp(&file.metadata()?) == scanned_stamp).then_some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn only_regular_manifest_files_and_links_to_them_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        assert_eq!(scan(&at("absent")), None);
        let files = "a.yaml B.YML sub/c.json off.yaml off.yaml.skip a.yaml~ .a.yaml.swp #a.yaml# ._a.yaml README.md .git/d.yaml";
        for name in files.split(' ') {
            fs::create_dir_all(at(name).parent().unwrap()).unwrap();
            fs::write(at(name), "x").unwrap();
        }
        symlink("a.yaml", at("link.yaml")).unwrap();
        symlink("nowhere", at("dangling.yaml")).unwrap();
        symlink("user@host", at(".#a.yaml")).unwrap();
        symlink("..", at("sub/loop")).unwrap();
        nix::unistd::mkfifo(&at("pipe.yaml"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let listing = scan(dir.path()).unwrap();
        let words = listing.iter().map(|(name, found)| match found {
            Scanned::File(..) => name.clone(),
            Scanned::Skipped => format!("skipped:{name}"),
            Scanned::Unreadable(_) => format!("unreadable:{name}"),
        });
        assert_eq!(
            words.collect::<Vec<_>>().join(" "),
            "B.YML a.yaml unreadable:dangling.yaml link.yaml skipped:off.yaml unreadable:pipe.yaml sub/c.json"
        );
        let Scanned::File(path, stamp) = &listing["a.yaml"] else {
            panic!("{listing:?}")
        };
        assert_eq!(read(path, *stamp).unwrap().unwrap(), b"x");
        fs::write(path, "changed").unwrap();
        assert_eq!(read(path, *stamp).unwrap(), None);
        let file = fs::File::create(path).unwrap();
        file.set_len((MAX_MIB << 20) + 1).unwrap();
        assert!(read(path, *stamp).is_err());
    }

    #[test]
    fn too_many_files_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..MAX_FILES + 5 {
            fs::write(dir.path().join(format!("{number}.yaml")), "").unwrap();
        }
        let listing = scan(dir.path()).unwrap();
        assert_eq!(listing.len(), MAX_FILES + 1);
        assert!(matches!(&listing["."], Scanned::Unreadable(why) if why.contains("1000 files")));
    }
}
