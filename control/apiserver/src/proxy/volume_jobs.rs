//! Sends the leader's backup, restore and move jobs to a node's own port (ADR 92).

use crate::connection::body::Body;
use crate::proxy::kubelet;
use crate::proxy::node_proxy::{node, unreachable};
use crate::write::internal::Internal;
use caravel_api::ApiError;
use http::{Request, Response, header};
use http_body_util::BodyExt;

impl Internal {
    /// Posts to a node as the server itself, with a header that the node proxy never passes on. Both bodies are streamed.
    ///
    /// # Errors
    /// The node does not exist or cannot be reached.
    pub async fn post_to_node(
        &self,
        name: &str,
        path: &str,
        body: Body,
    ) -> Result<Response<Body>, ApiError> {
        let endpoint = node(self.api(), name)?;
        let request = Request::post(path)
            .header(
                header::HOST,
                caravel_net::host_port(&endpoint.host, endpoint.port),
            )
            .header("impersonate-user", "system:apiserver")
            .body(body)
            .map_err(ApiError::internal)?;
        let response = kubelet::send(&self.api().dialer, &endpoint, request)
            .await
            .map_err(unreachable)?;
        Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
    }
}
