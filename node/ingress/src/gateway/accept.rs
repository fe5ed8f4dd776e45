//! A connection to a Gateway's TLS port. Its server name selects the listener, which serves HTTPS or passes the bytes to a TLSRoute's
//! backend. A connection that nothing serves is closed without an alert, so that it shows no other host's certificate.

use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_gateway::config::{Listener, Mode};
use caravel_gateway::matcher::Request;
use rustls::ServerConfig;
use rustls::pki_types::ServerName;
use rustls::server::{
    Acceptor, ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::server::{StartHandshake, TlsStream};

use super::{Frontend, Gateways, choose};
use crate::certificates::Loaded;
use crate::connection::Connection;
use crate::pool::Io;
use crate::socket::Socket;
use crate::upstreams::Upstream;

/// With post-quantum key shares, a ClientHello has about 2 KiB.
const MAX_HELLO: usize = 16 << 10;
/// The buffers of both directions.
const TUNNEL_COST: usize = 32 << 10;

pub(crate) enum Accepted {
    /// With the name of its listener.
    Https(Box<TlsStream<Socket>>, String),
    Tunnel(Tunnel),
}

pub(crate) struct Tunnel {
    client: Box<dyn Io>,
    /// What was read of the client, and belongs to the backend.
    hello: Vec<u8>,
    namespace: String,
    upstream: Arc<Upstream>,
    tls: Option<crate::backend_tls::BackendTls>,
}

/// The caller limits its time.
pub(crate) async fn accept(
    mut client: Socket,
    (gateways, frontend): (&Gateways, &Frontend),
    certificates: &Loaded,
) -> Option<Accepted> {
    let (hello, bytes) = read_hello(&mut client).await?;
    let host = hello
        .client_hello()
        .server_name()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let listener = frontend.port.listener(&host)?;
    let handshake = async |client| {
        let config = frontend.server_config(listener, certificates)?;
        StartHandshake::from_parts(hello, client)
            .into_stream(config)
            .await
            .ok()
    };
    if listener.mode == Mode::Https {
        return Some(Accepted::Https(
            Box::new(handshake(client).await?),
            listener.name.clone(),
        ));
    }
    let request = Request {
        method: "",
        path: "/",
        query: "",
        headers: &http::HeaderMap::new(),
    };
    let found = gateways
        .table
        .route((&frontend.uid, &listener.name), &host, request)
        .ok()??;
    let service = choose(&found.rule.backends, |total| rand::random_range(0..total))?.service?;
    let target = found.compiled.targets.get(service)?;
    let (client, hello, tls): (Box<dyn Io>, _, _) = match listener.mode {
        Mode::Passthrough => (Box::new(client), bytes, None),
        _ => (
            Box::new(handshake(client).await?),
            Vec::new(),
            target.tls.clone(),
        ),
    };
    let tls = match tls {
        Some(tls) => Some(frontend.identify(tls, certificates)?),
        None => None,
    };
    Some(Accepted::Tunnel(Tunnel {
        client,
        hello,
        namespace: found.compiled.route.name.namespace.clone(),
        upstream: target.upstream.read().clone(),
        tls,
    }))
}

async fn read_hello(client: &mut Socket) -> Option<(rustls::server::Accepted, Vec<u8>)> {
    let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::with_capacity(2048));
    while bytes.len() < MAX_HELLO {
        let before = bytes.len();
        (client.read_buf(&mut bytes).await.ok()? > 0).then_some(())?;
        let mut new = &bytes[before..];
        while !new.is_empty() {
            acceptor.read_tls(&mut new).ok().filter(|read| *read > 0)?;
        }
        if let Some(hello) = acceptor.accept().ok()? {
            return Some((hello, bytes));
        }
    }
    None
}

impl Tunnel {
    /// Like a WebSocket, it has no timeout.
    pub async fn run(mut self, connection: &Connection) -> Option<()> {
        connection.account.upgraded();
        let _charge = connection.account.charge(TUNNEL_COST).ok()?;
        let pool = &connection.shared.pool;
        let opened = pool
            .open(&self.namespace, &self.upstream.addresses, self.tls.as_ref())
            .await;
        let (mut pod, lease) = opened.ok()?;
        let account = &lease.account;
        account.upgraded();
        let copy = async {
            pod.write_all(&std::mem::take(&mut self.hello)).await?;
            tokio::io::copy_bidirectional(&mut self.client, &mut pod).await
        };
        account.end.run_until_cancelled(copy).await.map(drop)
    }
}

impl Frontend {
    /// As clients see it.
    pub fn number(&self) -> u16 {
        self.port.port
    }

    pub fn is_tls(&self) -> bool {
        self.port.is_tls()
    }

    /// Adds the Gateway's client certificate. `None` while that has not arrived.
    pub(super) fn identify(
        &self,
        tls: crate::backend_tls::BackendTls,
        certificates: &Loaded,
    ) -> Option<crate::backend_tls::BackendTls> {
        let Some(secret) = &self.client_certificate else {
            return Some(tls);
        };
        Some(tls.with_certificate(certificates.borrow().as_ref()?.get(secret)?.clone()))
    }

    fn server_config(
        &self,
        listener: &Listener,
        certificates: &Loaded,
    ) -> Option<Arc<ServerConfig>> {
        listener.certificates.first()?;
        let is_https = listener.mode == Mode::Https;
        let build = || {
            let builder = match self.port.client_ca.as_ref().filter(|_| is_https) {
                None => caravel_tls::server().with_no_client_auth(),
                Some(pem) => {
                    let roots = caravel_ingress_rules::certificate::roots(pem);
                    let verifier = WebPkiClientVerifier::builder_with_provider(
                        roots.into(),
                        caravel_tls::provider().into(),
                    )
                    .build()
                    .ok()?;
                    caravel_tls::server().with_client_cert_verifier(verifier)
                }
            };
            let mut config = builder.with_cert_resolver(Arc::new(Resolver {
                listeners: caravel_gateway::config::Port {
                    client_ca: None,
                    ..self.port.clone()
                },
                certificates: certificates.clone(),
            }));
            if is_https {
                config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
            }
            Some(Arc::new(config))
        };
        self.tls[usize::from(is_https)].get_or_init(build).clone()
    }
}

struct Resolver {
    listeners: caravel_gateway::config::Port,
    certificates: Loaded,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Resolver")
    }
}

impl ResolvesServerCert for Resolver {
    /// Of a listener's certificates, one that the client can use and that names the host, or else the first.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let host = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        let all = self.certificates.borrow().clone()?;
        let load = |secret: &ObjectName| all.get(secret);
        let mut own = self
            .listeners
            .listener(&host)?
            .certificates
            .iter()
            .filter_map(load);
        let first = own.clone().next();
        let name = ServerName::try_from(host.as_str()).ok();
        let fits = |key: &&Arc<CertifiedKey>| {
            let leaf = key
                .cert
                .first()
                .and_then(|leaf| ParsedCertificate::try_from(leaf).ok());
            let names = leaf.zip(name.as_ref());
            key.key.choose_scheme(hello.signature_schemes()).is_some()
                && names.is_some_and(|(leaf, name)| {
                    rustls::client::verify_server_name(&leaf, name).is_ok()
                })
        };
        own.find(fits).or(first).cloned()
    }
}
