//! Asks a node to create or delete a volume's directory on a *share*, a shared file system. A node
//! must do this, because servers mount nothing themselves. The methods extend `Internal`, the
//! in-process API client.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::ApiError;
use caravel_pod::shared_fs::{DirectoryRequest, PROVISIONER, Share};
use caravel_upgrade::protocol::ON_BEHALF_OF;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use k8s_openapi::api::core::v1::{PersistentVolumeSpec, Secret};

use crate::connection::body::full;
use crate::transport::internal::Internal;

/// The timeout can be short, because the node responds without waiting for the file system.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE: usize = 4096;

impl Internal {
    /// Creates the volume's directory if `should_exist` is true, and otherwise deletes it.
    ///
    /// # Errors
    /// 409 while the node is still working on the request. The error is never NotFound, which a
    /// controller would mistake for success.
    pub async fn shared_directory(
        &self,
        node: &str,
        volume: PersistentVolumeSpec,
        should_exist: bool,
    ) -> Result<(), ApiError> {
        let share = Share::of_volume(&volume).map_err(ApiError::internal)?;
        let secret = self.share_secret(&volume).await;
        let secret = secret.map_err(|error| ApiError::unavailable(error.to_string()))?;
        let body = serde_json::to_string(&DirectoryRequest { share, secret })
            .map_err(ApiError::internal)?;
        let method = if should_exist {
            Method::PUT
        } else {
            Method::DELETE
        };
        let reason = match tokio::time::timeout(TIMEOUT, self.share_request(node, method, body))
            .await
        {
            Ok(Ok((StatusCode::OK, _))) => return Ok(()),
            Ok(Ok((StatusCode::ACCEPTED, _))) => {
                return Err(ApiError::new(409, "Conflict", "in progress"));
            }
            // The node runs an earlier release that lacks this endpoint.
            Ok(Ok((StatusCode::NOT_FOUND, _))) => "its release has no shared volumes".to_owned(),
            Ok(Ok((_, message))) => message,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no response".to_owned(),
        };
        Err(ApiError::unavailable(format!("node {node:?}: {reason}")))
    }

    /// The credentials for mounting the file system, from the volume's `nodeStageSecretRef`.
    async fn share_secret(
        &self,
        volume: &PersistentVolumeSpec,
    ) -> Result<BTreeMap<String, String>, ApiError> {
        let csi = volume.csi.as_ref();
        let Some(reference) = csi.and_then(|csi| csi.node_stage_secret_ref.clone()) else {
            return Ok(BTreeMap::new());
        };
        let [namespace, name] =
            [reference.namespace, reference.name].map(Option::unwrap_or_default);
        let stored = self
            .read(&format!("/api/v1/namespaces/{namespace}/secrets/{name}"))
            .await?;
        let secret: Secret = caravel_codec::from_slice(&stored).map_err(ApiError::internal)?;
        let data = secret.data.into_iter().flatten();
        Ok(data
            .map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned()))
            .collect())
    }

    async fn share_request(
        &self,
        node: &str,
        method: Method,
        body: String,
    ) -> Result<(StatusCode, String), ApiError> {
        // The header tells the node for whom the server calls: here, the provisioner of shares.
        let request = Request::builder()
            .method(method)
            .uri("/shares")
            .header(ON_BEHALF_OF, PROVISIONER);
        let response = self.send_to_node(node, request, full(body)).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE)
            .collect()
            .await;
        let body = body.map_err(ApiError::internal)?.to_bytes();
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }
}
