//! Methods of `Internal`, the in-process API client, that ask a node to create, resize or delete
//! the directory of a local volume. The requests go to the node's HTTPS port.
//!
//! A volume's path is `<base>/volumes/<name>`. The server chooses the name. The base is the
//! StorageClass's `nodePath` if it has one, and otherwise the data directory that the node reports.
//!
//! Each request names the node, and the whole path if the server knows it. A node can therefore
//! refuse a request that was meant for another node or directory before it changes anything.

use crate::connection::body::empty;
use crate::transport::internal::Internal;
use crate::write::Written;
use caravel_api::percent;
use caravel_api::storage::{NODE_PATH, SIZE_ENFORCED, annotation, volume_bytes};
use caravel_api::{ApiError, Kind};
use http::{Method, Request, StatusCode};
use http_body_util::BodyExt;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::Value;

/// A volume's directory, as the node reports it.
struct Directory {
    path: String,
    /// Whether the node enforces the volume's size.
    is_limited: bool,
}

impl Internal {
    /// Creates the directory of a new volume on a node, and then the PersistentVolume `object`. The
    /// caller puts only the directory's name in `spec.local.path`, and this method replaces the
    /// name with the full path. If the PersistentVolume already exists, the directory is resized
    /// and the PersistentVolume is updated.
    ///
    /// # Errors
    /// The node cannot be reached, or returns an error.
    pub async fn provision(&self, node: &str, mut object: Value) -> Result<Written, ApiError> {
        let volume: PersistentVolume =
            caravel_codec::from_value(&object).map_err(ApiError::internal)?;
        let (resource_type, size) = (
            <PersistentVolume as Kind>::resource_type(),
            volume_bytes(&volume),
        );
        let local = volume.spec.as_ref().and_then(|spec| spec.local.as_ref());
        let given = local.map_or("", |local| &local.path);
        let name = given.rsplit('/').next().unwrap_or_default();
        let is_new = volume.metadata.resource_version.is_none();
        let (method, expected_path) = match annotation(&volume.metadata, NODE_PATH) {
            // An existing volume already has its full path, and is resized.
            _ if !is_new => (Method::PATCH, given.to_owned()),
            Some(node_path) => (Method::PUT, format!("{node_path}/volumes/{name}")),
            // Only the node knows its data directory, so the server cannot expect a path.
            None => (Method::PUT, String::new()),
        };
        let directory = self
            .directory_request(node, method, name, &expected_path, size)
            .await?;
        // The reported path is stored in the PersistentVolume, so it is checked first.
        let is_expected = expected_path.is_empty() || expected_path == directory.path;
        if !is_volume_path(&directory.path, name) || !is_expected {
            return Err(ApiError::internal(format!(
                "node {node:?} reported a path that is not <data directory or nodePath>/volumes/{name}"
            )));
        }
        object["spec"]["local"]["path"] = directory.path.into();
        object["metadata"]["annotations"][SIZE_ENFORCED] = directory.is_limited.to_string().into();
        match is_new {
            true => self.create(resource_type, "", object).await,
            false => self.update(resource_type, "", object).await,
        }
    }

    /// Deletes a volume's directory on a node, with its contents. A missing directory is not an error.
    ///
    /// # Errors
    /// The same as for [`provision`](Self::provision). The node also refuses a path that is not one
    /// of its volume directories.
    pub async fn remove_directory(&self, node: &str, path: &str) -> Result<(), ApiError> {
        let name = path.rsplit('/').next().unwrap_or_default();
        let no_size = 0;
        let removed = self
            .directory_request(node, Method::DELETE, name, path, no_size)
            .await?
            .path;
        if removed == path {
            return Ok(());
        }
        Err(ApiError::internal(format!(
            "node {node:?} keeps volumes as {removed}: remove {path} there by hand"
        )))
    }

    /// Sends a PUT (create), PATCH (resize) or DELETE for a volume's directory to a node.
    async fn directory_request(
        &self,
        node: &str,
        method: Method,
        volume: &str,
        path: &str,
        size: u64,
    ) -> Result<Directory, ApiError> {
        let request = Request::builder().method(method).uri(format!(
            "/volumes/{}?node={}&path={}&size={size}",
            percent::encode(volume),
            percent::encode(node),
            percent::encode(path)
        ));
        let response = self.send_to_node(node, request, empty()).await?;
        let status = response.status();
        let enforced = response.headers().get("size-enforced");
        let is_limited = enforced.is_some_and(|value| value == "true");
        let text =
            crate::connection::body::read(response.into_body().map_err(Into::into).boxed_unsync())
                .await
                .unwrap_or_default();
        let text = String::from_utf8_lossy(&text).trim().to_owned();
        match status {
            StatusCode::OK => Ok(Directory {
                path: text,
                is_limited,
            }),
            StatusCode::NOT_FOUND => Err(ApiError::internal(format!(
                "node {node:?} runs a release without local-path volumes"
            ))),
            _ => Err(ApiError::internal(format!("node {node:?}: {text}"))),
        }
    }
}

/// Whether a path that a node has reported is an absolute path that ends in `/volumes/NAME`.
fn is_volume_path(path: &str, name: &str) -> bool {
    path.starts_with('/')
        && path.len() < 4096
        && path.ends_with(&format!("/volumes/{name}"))
        && !path.split('/').any(|part| part == "..")
        && !path.contains(char::is_control)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_reported_path_must_be_absolute_and_end_in_the_volumes_name() {
        for (path, expected) in [
            ("/var/lib/caravel/node/volumes/pvc-1", true),
            ("/mnt/my disk/volumes/pvc-1", true),
            ("/etc", false),
            ("/var/lib/caravel/node/volumes/pvc-2", false),
            ("/var/lib/caravel/node/volumes/pvc-2/pvc-1", false),
            ("/a/../volumes/pvc-1", false),
            ("a/volumes/pvc-1", false),
            ("/etc\0/volumes/pvc-1", false),
        ] {
            assert_eq!(super::is_volume_path(path, "pvc-1"), expected, "{path}");
        }
    }
}
