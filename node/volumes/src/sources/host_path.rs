//! hostPath volumes: checks or creates the path according to the volume's `type`.

use std::fs::{self, DirBuilder, FileType, OpenOptions};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::HostPathVolumeSource;

use crate::error::{Cause, io};

/// Returns the path after making sure that it exists and has the requested type.
pub(crate) fn prepare(source: &HostPathVolumeSource) -> Result<PathBuf, Cause> {
    let path = PathBuf::from(&source.path);
    let kind = source.type_.as_deref().unwrap_or("");
    let wrong_type = |expected| Cause::HostPathType {
        path: source.path.clone(),
        expected,
    };
    let metadata = fs::metadata(&path).ok();
    let file_type = metadata.as_ref().map(fs::Metadata::file_type);
    let is = |has_type: fn(&FileType) -> bool| file_type.as_ref().is_some_and(has_type);
    match kind {
        // An empty type has no check, but container runtimes create a missing path as a directory.
        "" | "DirectoryOrCreate" if metadata.is_none() => {
            DirBuilder::new()
                .recursive(true)
                .mode(0o755)
                .create(&path)
                .map_err(io("create", &path))?;
        }
        "" => {}
        "FileOrCreate" if metadata.is_none() => create_file(&path)?,
        "DirectoryOrCreate" | "Directory" if !is(FileType::is_dir) => {
            return Err(wrong_type("a directory"));
        }
        "FileOrCreate" | "File" if !is(FileType::is_file) => {
            return Err(wrong_type("a file"));
        }
        "Socket" if !is(FileType::is_socket) => {
            return Err(wrong_type("a socket file"));
        }
        "CharDevice" if !is(FileType::is_char_device) => {
            return Err(wrong_type("a character device"));
        }
        "BlockDevice" if !is(FileType::is_block_device) => {
            return Err(wrong_type("a block device"));
        }
        _ => {}
    }
    Ok(path)
}

fn create_file(path: &Path) -> Result<(), Cause> {
    let created = OpenOptions::new()
        .create_new(true)
        .write(true)
        .mode(0o644)
        .open(path);
    created.map(drop).map_err(io("create", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_checked() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
        fs::write(at("file"), "").unwrap();
        for (name, kind, expected) in [
            ("file", "File", Ok(())),
            ("file", "Directory", Err("is not a directory")),
            (".", "Directory", Ok(())),
            (".", "File", Err("is not a file")),
            ("none", "Directory", Err("is not a directory")),
            ("none", "File", Err("is not a file")),
            ("none", "Socket", Err("is not a socket file")),
            ("new-file", "FileOrCreate", Ok(())),
            ("new-dir/deep", "DirectoryOrCreate", Ok(())),
            ("made", "", Ok(())),
        ] {
            let source = HostPathVolumeSource {
                path: at(name),
                type_: Some(kind.into()),
            };
            match (prepare(&source), expected) {
                (Ok(path), Ok(())) => assert!(path.exists(), "{name} {kind}"),
                (Err(cause), Err(end)) => {
                    assert!(cause.to_string().ends_with(end), "{name} {kind}: {cause}")
                }
                (got, _) => panic!("{name} {kind}: {got:?}"),
            }
        }
    }
}
