//! Applies the files in the server's `manifests/` directory.

use crate::config::ServerConfig;
use caravel_apiserver::ApiServer;
use std::sync::Arc;

/// Never returns.
pub(crate) async fn follow(_api: Arc<ApiServer>, _config: ServerConfig) {
    std::future::pending().await
}
