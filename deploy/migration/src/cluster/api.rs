//! Sends JSON requests to an API server, each with a deadline.

use caravel_client::kubeconfig::Files;
use caravel_client::{Config, connect, describe};
use http::Method;
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
#[error("{request}: {message}")]
pub struct RequestError {
    request: String,
    /// The HTTP status, if the server responded.
    pub code: Option<u16>,
    pub message: String,
}

pub struct Api {
    config: Config,
    client: kube::Client,
}

impl Api {
    pub fn open(kubeconfig: &Path) -> anyhow::Result<Self> {
        // Only a certificate or token in the file is used. Credential plugins are not run.
        let kubeconfig = Files::read(kubeconfig, None)?.without_plugins()?;
        let config = kubeconfig.config();
        let client = connect::client(&config, &kubeconfig.server)?;
        Ok(Self { config, client })
    }

    /// Returns a client with the same credentials for the API server at `url`.
    pub(crate) fn at(&self, url: &str) -> anyhow::Result<Self> {
        Ok(Self {
            config: self.config.clone(),
            client: connect::client(&self.config, url)?,
        })
    }

    pub(crate) async fn get(&self, path: &str) -> Result<Value, RequestError> {
        self.send(Method::GET, path, None).await
    }

    /// Sends a request. The body of a PATCH is sent as a JSON merge patch.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Value, RequestError> {
        let name = format!("{method} {}", path.split('?').next().unwrap_or_default());
        let failed = |code: Option<u16>, message: String| RequestError {
            request: name.clone(),
            code,
            message,
        };
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header(http::header::CONTENT_TYPE, content_type)
            .body(
                body.map(|body| body.to_string().into_bytes())
                    .unwrap_or_default(),
            )
            .map_err(|error| failed(None, error.to_string()))?;
        match tokio::time::timeout(TIMEOUT, Box::pin(self.client.request_text(request))).await {
            Ok(Ok(text)) => {
                serde_json::from_str(&text).map_err(|error| failed(None, error.to_string()))
            }
            Ok(Err(kube::Error::Api(status))) => {
                Err(failed(Some(status.code), status.message.clone()))
            }
            Ok(Err(error)) => Err(failed(None, describe(&anyhow::Error::from(error)))),
            Err(_) => Err(failed(
                None,
                format!("no response in {} s", TIMEOUT.as_secs()),
            )),
        }
    }
}
