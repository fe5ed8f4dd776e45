//! Asks a node to make or remove a directory that holds a volume, at the node's own port.
//!
//! The node reports its data directory; the rest of a volume's path is the server's. Each request names the node and, for a removal,
//! the whole path, so that a node refuses what is meant for another node or another directory before it touches anything.

use crate::connection::body::empty;
use crate::proxy::kubelet;
use crate::proxy::node_proxy::{node, unreachable};
use crate::write::internal::Internal;
use caravel_api::ApiError;
use http::{Method, Request, StatusCode, header};
use http_body_util::BodyExt;

impl Internal {
    /// Makes the directory `name` among the volumes of a node, or finds it there. Returns its path.
    ///
    /// # Errors
    /// The node cannot be reached, or what it said.
    pub async fn make_directory(&self, node: &str, name: &str) -> Result<String, ApiError> {
        let path = self.directory(node, Method::PUT, name, "").await?;
        if is_volume_path(&path, name) {
            return Ok(path);
        }
        Err(ApiError::internal(format!(
            "node {node:?} reported a path that is not <data directory>/volumes/{name}"
        )))
    }

    /// Removes a directory among the volumes of a node with all that is in it; one that is not there is no error.
    ///
    /// # Errors
    /// As [`make_directory`](Self::make_directory); a path elsewhere on the node is refused.
    pub async fn remove_directory(&self, node: &str, path: &str) -> Result<(), ApiError> {
        let name = path.rsplit('/').next().unwrap_or_default();
        let removed = self.directory(node, Method::DELETE, name, path).await?;
        if removed == path {
            return Ok(());
        }
        Err(ApiError::internal(format!(
            "node {node:?} keeps volumes as {removed}: remove {path} there by hand"
        )))
    }

    async fn directory(
        &self,
        name: &str,
        method: Method,
        of: &str,
        path: &str,
    ) -> Result<String, ApiError> {
        let api = self.api();
        let endpoint = node(api, name)?;
        let request = Request::builder()
            .method(method)
            .uri(format!(
                "/volumes/{}?node={}&path={}",
                escaped(of),
                escaped(name),
                escaped(path)
            ))
            .header(
                header::HOST,
                caravel_net::host_port(&endpoint.host, endpoint.port),
            )
            .body(empty())
            .map_err(ApiError::internal)?;
        let response = kubelet::send(api.kubelet_tls.clone(), &endpoint, request)
            .await
            .map_err(unreachable)?;
        let status = response.status();
        let said =
            crate::connection::body::read(response.into_body().map_err(Into::into).boxed_unsync())
                .await
                .unwrap_or_default();
        let said = String::from_utf8_lossy(&said).trim().to_owned();
        match status {
            StatusCode::OK => Ok(said),
            StatusCode::NOT_FOUND => Err(ApiError::internal(format!(
                "node {name:?} is of a release without local-path volumes"
            ))),
            _ => Err(ApiError::internal(format!("node {name:?}: {said}"))),
        }
    }
}

fn is_volume_path(path: &str, name: &str) -> bool {
    path.starts_with('/')
        && path.len() < 4096
        && path.ends_with(&format!("/volumes/{name}"))
        && !path.split('/').any(|part| part == "..")
        && !path.contains(char::is_control)
}

fn escaped(text: &str) -> String {
    let escape = |byte: u8| match byte {
        b'-' | b'_' | b'.' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => {
            char::from(byte).to_string()
        }
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_node_chooses_only_its_data_directory() {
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
