//! TLS settings and credentials that are resolved once, and shared by all HTTP and gRPC clients of a command.
//!
//! `kube`'s own client builder would run an exec plugin three times for each client.

use crate::error::{ConnectError, parse_url, setup_failed};
use crate::plugin::Plugin;
use base64::Engine as _;
use http::{Request, Response};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector};
use hyper_util::client::legacy::connect::HttpConnector;
use kube::client::ConfigExt as _;
use kube::client::middleware::{AuthLayer, BaseUriLayer, ExtraHeadersLayer};
use rustls::pki_types::ServerName;
use std::sync::Arc;
use std::time::Duration;
use tower::util::BoxCloneSyncService;
use tower::{BoxError, Service, ServiceBuilder};

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Session {
    pub(crate) tls: rustls::ClientConfig,
    /// The kubeconfig's client certificate, as PEM.
    pub(crate) certificate: Option<String>,
    plugin: Option<Arc<Plugin>>,
    auth: Option<AuthLayer>,
    headers: ExtraHeadersLayer,
    config: kube::Config,
}

impl Session {
    /// Blocks while the exec plugin runs, if there is one.
    pub(crate) fn new(mut config: kube::Config) -> Result<Self, ConnectError> {
        let plugin = config.auth_info.exec.take().map(Plugin::run).transpose()?;
        if let Some((cert, key)) = plugin.as_ref().and_then(Plugin::certificate) {
            let encode = |pem: String| base64::engine::general_purpose::STANDARD.encode(pem + "\n");
            config.auth_info.client_certificate_data = Some(encode(cert));
            config.auth_info.client_key_data = Some(encode(key).into());
        }
        Ok(Self {
            tls: config.rustls_client_config().map_err(setup_failed)?,
            certificate: None,
            plugin: plugin.map(Arc::new),
            auth: config.auth_layer().map_err(setup_failed)?,
            headers: config.extra_headers_layer().map_err(setup_failed)?,
            config,
        })
    }

    pub fn is_anonymous(&self) -> bool {
        self.auth.is_none()
            && self.plugin.is_none()
            && !self.tls.client_auth_cert_resolver.has_certs()
    }

    /// Whether the kubeconfig departs from the usual verification of the server's certificate: it
    /// has no CA, or it sets `tls-server-name`.
    pub fn has_custom_verification(&self) -> bool {
        self.config.root_cert.is_none() || self.config.tls_server_name.is_some()
    }

    /// Returns the name that the certificate of `server` must have. `tls-server-name` applies only
    /// to the server that the kubeconfig names. The client may also connect to the cluster's other
    /// servers, whose certificates need not have that name.
    pub(crate) fn server_name(&self, server: &str) -> Result<ServerName<'static>, ConnectError> {
        let url = parse_url(server)?;
        let name = match &self.config.tls_server_name {
            Some(name) if url.host() == self.config.cluster_url.host() => name.as_str(),
            _ => url.host().unwrap_or_default().trim_matches(['[', ']']),
        };
        ServerName::try_from(name.to_owned())
            .map_err(|_| setup_failed(format!("{name:?} is not a valid TLS server name")))
    }

    /// Returns a connector that opens TLS connections to `server` for one ALPN protocol.
    pub(crate) fn connector(
        &self,
        server: &str,
        protocol: &str,
    ) -> Result<HttpsConnector<HttpConnector>, ConnectError> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let mut tls = self.tls.clone();
        tls.alpn_protocols = vec![protocol.into()];
        let name = FixedServerNameResolver::new(self.server_name(server)?);
        let force_https = true;
        Ok(HttpsConnector::new(tcp, tls, force_https, Arc::new(name)))
    }

    /// Adds the URL of `server`, the bearer token and the impersonation headers to every request of `transport`.
    pub(crate) fn authenticate<S, In, Out>(
        &self,
        server: &str,
        transport: S,
    ) -> Result<BoxCloneSyncService<Request<In>, Response<Out>, BoxError>, ConnectError>
    where
        S: Service<Request<In>, Response = Response<Out>> + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
        S::Error: Into<BoxError> + 'static,
        In: hyper::body::Body + Send + 'static,
        Out: 'static,
    {
        let plugin = self.plugin.clone();
        let add_token = move |mut request: Request<In>| {
            if let Some(value) = plugin.as_deref().and_then(Plugin::authorization) {
                request
                    .headers_mut()
                    .insert(http::header::AUTHORIZATION, value);
            }
            request
        };
        let service = ServiceBuilder::new()
            .map_request(add_token)
            .layer(BaseUriLayer::new(parse_url(server)?))
            .option_layer(self.auth.as_ref())
            .layer(&self.headers)
            .map_err(<S::Error as Into<BoxError>>::into)
            .service(transport);
        Ok(BoxCloneSyncService::new(service))
    }
}

impl std::fmt::Debug for Session {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Session").finish_non_exhaustive()
    }
}
