//! HTTP `Upgrade`, as for WebSockets: after a backend's 101, bytes are copied both ways without a
//! timeout.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http::{HeaderMap, HeaderValue, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use crate::limits::shares::Account;
use crate::server::connection::Connection;
use crate::spawn;

/// Upgrades to these protocols are refused, because they carry further requests that would bypass
/// the routing rules.
const CARRY_HTTP: [&str; 4] = ["h2c", "h2", "http", "tls"];

pub(super) struct Upgrade {
    protocols: HeaderValue,
    client: OnUpgrade,
}

impl Upgrade {
    /// Extracts the upgrade from a request, if it may be passed on. An HTTP/2 backend is offered
    /// only WebSocket upgrades, over HTTP/1.1.
    pub fn take(head: &mut Parts, is_http2_backend: bool) -> Option<Self> {
        let protocols = head.headers.get(header::UPGRADE)?.clone();
        let client = head.extensions.remove::<OnUpgrade>()?;
        let text = protocols.to_str().ok()?;
        let mut names = text.split([',', '/', ' ', '\t', ';']);
        let carries_http = names.any(|name| {
            CARRY_HTTP
                .iter()
                .any(|known| known.eq_ignore_ascii_case(name))
        });
        let is_passed = text.eq_ignore_ascii_case("websocket")
            || !(text.is_empty() || carries_http || is_http2_backend);
        is_passed.then_some(Self { protocols, client })
    }

    /// Adds the upgrade headers to the request for the backend.
    pub fn offer(&self, headers: &mut HeaderMap) {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, self.protocols.clone());
    }

    /// Starts the tunnel in a new task, which keeps `guard` alive until the tunnel closes. An
    /// [`Account`] tracks a connection's memory. The tunnel closes if the client's or the pod's
    /// connection is evicted to free memory.
    pub fn open(
        self,
        connection: Arc<Connection>,
        pod: OnUpgrade,
        pod_account: Arc<Account>,
        guard: impl Send + 'static,
    ) {
        spawn::serving(connection.account.clone(), async move {
            // A tunnel's buffers have a fixed size, so the accounts stop counting received bytes.
            connection.account.note_upgraded();
            pod_account.note_upgraded();
            // The pod may stop reading for any length of time.
            pod_account.stall_limit.extend_for(Duration::MAX);
            if let Ok((client, pod)) = tokio::try_join!(self.client, pod) {
                let (mut client, mut pod) = (TokioIo::new(client), TokioIo::new(pod));
                let copy = tokio::io::copy_bidirectional(&mut client, &mut pod);
                pod_account.close_token.run_until_cancelled(copy).await;
            }
            drop((connection, guard));
        });
    }
}
