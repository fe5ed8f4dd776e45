//! Serves `/volumes/NAME`, through which the control plane creates (PUT), resizes (PATCH) or
//! deletes the directory of a local-path volume. The response's body is the directory's path.
//!
//! A *root* is a directory that contains volume directories. The default root is in the node's data
//! directory, and others are below a StorageClass's `nodePath`.
//!
//! A deletion has two steps: `apply` *retires* the volume's directory by renaming it, and `purge`
//! deletes the data in the background.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_api::storage::is_node_path;
use caravel_volumes::local_path::{self, DIRECTORY, Directory};
use caravel_volumes::{Mounter, Operation, detached};
use http::{HeaderValue, Method, Response, StatusCode};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::message::{Body, text};
use crate::query::Query;
use crate::state::State;

/// How long a request waits for the data to be deleted. A larger volume is deleted in the background.
const PURGE_WAIT: Duration = Duration::from_secs(3);
const DISK_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
enum LocationError {
    #[error("the address of node {requested:?} routes to node {node:?}")]
    OtherNode { requested: String, node: String },
    #[error("{0} is not in this node's volume directory: remove it by hand")]
    OtherDirectory(String),
}

/// The parent of a volume's directory.
#[derive(Debug, PartialEq)]
struct Root {
    path: PathBuf,
    is_default: bool,
}

pub(crate) async fn serve(
    state: &State,
    method: &Method,
    name: &str,
    query: &Query,
) -> Response<Body> {
    let root = match requested_root(&state.node, &state.paths.volumes, name, query) {
        Ok(root) => root,
        Err(error) => return text(StatusCode::CONFLICT, &error.to_string()),
    };
    if !matches!(*method, Method::PUT | Method::PATCH | Method::DELETE) {
        return text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
    }
    let Ok(size) = query.text("size").map(str::parse).transpose() else {
        return text(StatusCode::BAD_REQUEST, "size is not a number of bytes");
    };
    let requested_parent = root.path.clone();
    let path = requested_parent.join(name);
    // Run on a separate thread, which continues even if this request times out.
    let work = detached(Operation::Provision, &path, {
        let method = method.clone();
        let name = name.to_owned();
        let default_root = state.paths.volumes.clone();
        let mounter = state.mounter.clone();
        move || {
            let root = actual_root(root, default_root, &method, &name)?;
            apply(&method, &root, &name, size, &*mounter).map(|directory| (root.path, directory))
        }
    });
    let result = match timeout(DISK_TIMEOUT, work).await {
        Ok(Some(result)) => result,
        Ok(None) | Err(_) => Err(io::Error::other("the disk does not respond")),
    };
    match result {
        Ok((actual_parent, directory)) => {
            if method == Method::DELETE {
                let _ = timeout(PURGE_WAIT, purge(actual_parent, vec![name.to_owned()])).await;
            }
            // The volume may have moved with the node's data directory. Respond with the requested
            // path anyway, since that is the path in the PersistentVolume.
            let mut response = text(StatusCode::OK, &path.to_string_lossy());
            let enforced = HeaderValue::from_static(if directory.is_limited {
                "true"
            } else {
                "false"
            });
            response.headers_mut().insert("size-enforced", enforced);
            response
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            text(StatusCode::BAD_REQUEST, &error.to_string())
        }
        Err(error) => {
            let message = format!(
                "volume directory in {}: {error}",
                requested_parent.display()
            );
            tracing::warn!(%error, %method, name, "a request for a volume's directory failed");
            text(StatusCode::INTERNAL_SERVER_ERROR, &message)
        }
    }
}

/// Returns the root that holds the volume. If the node's data directory was moved, a request for an
/// existing volume still names the former default root. Blocks.
fn actual_root(
    requested: Root,
    default_root: PathBuf,
    method: &Method,
    name: &str,
) -> io::Result<Root> {
    if requested.is_default {
        return Ok(requested);
    }
    if method == Method::PUT {
        let node_path = requested.path.parent().unwrap_or(&requested.path);
        local_path::disk::check_mounted(&default_root, node_path)?;
        return Ok(requested);
    }
    if !local_path::moved::detect_and_record_move(&default_root, &requested.path, name)? {
        return Ok(requested);
    }
    Ok(Root {
        path: default_root,
        is_default: true,
    })
}

/// Finishes deleting the volumes that were retired before the daemon restarted.
pub(crate) async fn purge_retired(root: PathBuf) {
    let names = caravel_host::blocking(|| local_path::retired(&root));
    let _ = purge(root, names).await;
}

/// Deletes retired volumes on a thread, and returns a receiver that resolves when it is done. The
/// daemon does not wait for the thread when it exits, and resumes the deletion at its next start.
fn purge(root: PathBuf, names: Vec<String>) -> oneshot::Receiver<()> {
    let (done, finished) = oneshot::channel();
    let work = move || {
        for name in names {
            if let Err(error) = local_path::purge(&root, &name) {
                tracing::warn!(%error, name, "a volume's data was not deleted; the next start tries again");
            }
        }
        let _ = done.send(());
    };
    if let Err(error) = caravel_host::spawn_detached("purge", work) {
        tracing::warn!(%error, "no thread to delete volumes; the next start tries again");
    }
    finished
}

/// Creates (PUT), resizes (PATCH) or retires (DELETE) the volume `name` in `root`. Blocks.
fn apply(
    method: &Method,
    root: &Root,
    name: &str,
    size: Option<u64>,
    mounter: &dyn Mounter,
) -> io::Result<Directory> {
    if method == Method::PUT {
        // Leave a marker file. PATCH and DELETE require it, as proof that this root is the
        // provisioner's and that its disk is mounted.
        if !root.is_default {
            local_path::mark(&root.path)?;
        }
        return local_path::make(&root.path, name, size, mounter);
    }
    if !root.is_default && !local_path::is_marked(&root.path) {
        return Err(io::Error::other(
            "not one of this node's volume directories: mount its disk, or remove the volume by hand",
        ));
    }
    if method == Method::PATCH {
        return local_path::resize(
            &root.path,
            name,
            size.ok_or(io::ErrorKind::InvalidInput)?,
            mounter,
        );
    }
    let path = local_path::retire(&root.path, name)?;
    Ok(Directory {
        path,
        is_limited: false,
    })
}

/// Finds the root that a request refers to. Rejects a request for another node, or for a path that
/// no volume can have. Servers of release 0.2 send neither `node` nor `path`.
///
/// For the volume `pvc-1`, and the default root `/data/volumes`:
///
/// ```text
/// no path, or path=/data/volumes/pvc-1   the default root
/// path=/ssd/volumes/pvc-1                the root /ssd/volumes, below the nodePath /ssd
/// path=/elsewhere/pvc-1                  an error
/// ```
fn requested_root(
    node: &str,
    default: &Path,
    name: &str,
    query: &Query,
) -> Result<Root, LocationError> {
    let given = |parameter| query.text(parameter).filter(|value| !value.is_empty());
    if let Some(other) = given("node").filter(|other| *other != node) {
        return Err(LocationError::OtherNode {
            requested: other.to_owned(),
            node: node.to_owned(),
        });
    }
    let Some(path) = given("path").filter(|path| Path::new(path) != default.join(name)) else {
        return Ok(Root {
            path: default.to_owned(),
            is_default: true,
        });
    };
    match path.strip_suffix(&format!("/{DIRECTORY}/{name}")) {
        Some(node_path) if is_node_path(node_path) => Ok(Root {
            path: Path::new(node_path).join(DIRECTORY),
            is_default: false,
        }),
        _ => Err(LocationError::OtherDirectory(path.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_for_another_node_or_an_invalid_path_is_refused() {
        for (query, accepted) in [
            ("", true),
            ("node=a&path=", true),
            ("node=a&path=%2Fdata%2Fvolumes%2Fpvc-1", true),
            ("node=b&path=%2Fdata%2Fvolumes%2Fpvc-1", false),
            ("node=a&path=%2Felsewhere%2Fpvc-1", false),
            ("node=a&path=%2Fssd%2Fvolumes%2Fpvc-1", true),
            ("node=a&path=%2Fssd%2F..%2Fvolumes%2Fpvc-1", false),
        ] {
            let found = requested_root(
                "a",
                Path::new("/data/volumes"),
                "pvc-1",
                &Query::parse(query),
            );
            assert_eq!(found.is_ok(), accepted, "{query}");
        }
    }

    #[test]
    fn only_the_provisioners_own_directories_are_deleted() {
        let top = tempfile::tempdir().unwrap();
        let root = Root {
            path: top.path().join(DIRECTORY),
            is_default: false,
        };
        std::fs::create_dir_all(root.path.join("pvc-1")).unwrap();
        // The root has no marker yet, so the deletion is refused. The PUT below adds the marker.
        assert!(
            apply(
                &Method::DELETE,
                &root,
                "pvc-1",
                None,
                &caravel_volumes::KernelMounter
            )
            .is_err()
        );
        apply(
            &Method::PUT,
            &root,
            "pvc-2",
            None,
            &caravel_volumes::KernelMounter,
        )
        .unwrap();
        let deleted = apply(
            &Method::DELETE,
            &root,
            "pvc-2",
            None,
            &caravel_volumes::KernelMounter,
        )
        .unwrap();
        assert!(!deleted.path.exists() && root.path.join("pvc-1").exists());
    }
}
