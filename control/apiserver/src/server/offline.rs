//! An API server without a cluster, with which `caravel upgrade check` tests whether this release
//! would accept an object. Its store is in memory, and it opens no socket.

use crate::forwarding::aggregation::leader::{Leader, LeaderLocation};
use crate::request::offload;
use crate::request::options::WriteOptions;
use crate::server::ApiServer;
use crate::server::config::Config;
use crate::write::{Target, Writer};
use caravel_api::{ApiError, Encoded, ObjectMetaExt, ResourceType};
use caravel_auth::authority::DEFAULT_ISSUER;
use caravel_auth::{Authority, UserInfo, tls};
use caravel_store::{Change, Expect, Store, Txn};
use serde_json::Value;
use std::sync::Arc;

/// Runs admission and validation on new objects. Admission sees the objects that were loaded
/// before, such as namespaces and policies.
pub struct OfflineServer(Arc<ApiServer>);

impl OfflineServer {
    /// # Errors
    /// The store or the keys cannot be created.
    pub async fn new() -> Result<Self, ApiError> {
        // The configuration needs a TLS client. This one trusts no server, and is never used.
        let client_tls = rustls::ClientConfig::builder_with_provider(tls::provider())
            .with_safe_default_protocol_versions()
            .map_err(ApiError::internal)?
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let client_tls = Arc::new(client_tls);
        let config = Config {
            store: Store::memory().await.map_err(ApiError::internal)?,
            authority: Arc::new(Authority::create(DEFAULT_ISSUER).map_err(ApiError::internal)?),
            service_cidr: "10.43.0.0/16".into(),
            node_ports: 30000..=32767,
            extra_routes: Vec::new(),
            dialer: caravel_tunnel::Dialer::new(client_tls.clone()),
            components: Default::default(),
            grpc: None,
            metrics: caravel_exporter::Registry::new(),
            advertise: String::new(),
            audit: None,
            computed: Vec::new(),
            admission: Default::default(),
            authentication: Default::default(),
            ui: Default::default(),
            leader: Leader {
                locate: Arc::new(|| LeaderLocation::Here),
                address: Arc::new(|_| None),
                tls: client_tls,
            },
        };
        ApiServer::new(config).map(Self).map_err(ApiError::internal)
    }

    /// Stores an object as it is, without admission.
    ///
    /// # Errors
    /// Its metadata cannot be read, or it is too large.
    pub async fn load(&self, resource_type: &ResourceType, object: &Value) -> Result<(), ApiError> {
        let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
        let put = Change::Put {
            key: resource_type.key(text("namespace"), text("name")),
            expect: Expect::Any,
            object: Encoded::new(object.to_string().into_bytes()).map_err(ApiError::internal)?,
        };
        self.0
            .store()
            .commit(Txn::new().with(put))
            .await
            .map(drop)
            .map_err(ApiError::internal)
    }

    /// Creates the object as a dry run.
    ///
    /// # Errors
    /// The error with which admission or validation rejects the object.
    pub async fn try_create(
        &self,
        resource_type: &'static ResourceType,
        object: Value,
    ) -> Result<(), ApiError> {
        let object = caravel_registry::resource(resource_type)
            .from_value(object)
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
        let no_subresource = "";
        let target = Target::new(
            &resource_type.into(),
            object.meta().namespace(),
            object.meta().name(),
            no_subresource,
        );
        let writer = Writer {
            pipeline: &self.0.loopback.pipeline,
            user: &UserInfo::default(),
            epoch: None,
            annotations: None,
            options: WriteOptions {
                dry_run: true,
                ..WriteOptions::default()
            },
        };
        // The write path needs `offload::scope`, in which large work moves off the async workers.
        offload::scope(writer.create(&target, || Ok(object.clone_object())))
            .await
            .map(drop)
    }
}
