//! The namespace in which an API benchmark creates its objects.

use std::time::Duration;

use anyhow::Result;
use http::Method;
use serde_json::json;

use super::connection::Connection;
use crate::cpu::ControlPlane;
use crate::endpoint::Endpoint;

const NAMESPACES: &str = "/api/v1/namespaces";

pub struct Namespace {
    pub endpoint: Endpoint,
    /// The control plane's processes, whose CPU time is measured.
    pub control_plane: ControlPlane,
    /// The API path of the namespace's ConfigMaps.
    pub config_maps: String,
    /// The API path of the namespace's pods.
    pub pods: String,
    /// A number for object names, so that they differ from those of earlier runs.
    pub run_id: i64,
}

impl Namespace {
    /// Creates the namespace if necessary, and waits for the service account that pods need.
    pub async fn ensure(
        endpoint: Endpoint,
        control_plane: ControlPlane,
        name: &str,
    ) -> Result<Self> {
        let mut connection = Connection::open(&endpoint).await?;
        if !exists(&mut connection, NAMESPACES, name).await? {
            let object =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            connection
                .call(Method::POST, NAMESPACES, object.to_string())
                .await?;
        }
        let accounts = format!("{NAMESPACES}/{name}/serviceaccounts");
        while !exists(&mut connection, &accounts, "default").await? {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(Self {
            endpoint,
            control_plane,
            config_maps: format!("{NAMESPACES}/{name}/configmaps"),
            pods: format!("{NAMESPACES}/{name}/pods"),
            run_id: jiff::Timestamp::now().as_millisecond(),
        })
    }
}

async fn exists(connection: &mut Connection, collection: &str, name: &str) -> Result<bool> {
    let list = connection.list(collection).await?;
    Ok(list.items.iter().any(|object| object.metadata.name == name))
}
