//! Replaces a placeholder in the node's certificate with the real address (ADR 64).
//!
//! If a node requests a certificate for an address that another machine already has, the server
//! puts a *placeholder* in the certificate instead: an unroutable IPv6 address derived from the
//! requested one. The node repeats its request until the real address is free.
//!
//! `Renewal` renews the node's `Identity`, which holds its certificates and keys.

use super::Renewal;
use crate::joining::Identity;
use caravel_agent::rotation;
use caravel_client::describe;
use std::net::IpAddr;
use std::time::Duration;

/// The time between two requests.
const PERIOD: Duration = Duration::from_secs(600);

impl Renewal<'_> {
    /// Obtains and stores an identity whose serving certificate has fewer placeholders than the
    /// certificate of `old`. Never returns if `old` has no placeholder.
    pub(super) async fn replace_placeholder(&self, old: &Identity) -> Identity {
        let addresses = Vec::from_iter(self.addresses());
        let request = || Box::pin(self.request(old));
        loop {
            let new = request_until_fewer_placeholders(
                &addresses,
                &old.server_cert,
                request,
                |identity| &identity.server_cert,
            )
            .await;
            match self.store(new) {
                Ok(new) => return new,
                Err(error) => tracing::warn!("{}", describe(&error)),
            }
        }
    }
}

/// Repeats `request` until it returns a certificate with fewer placeholders than the certificate
/// `old`. Other results are discarded, because using one would needlessly restart the node agent.
async fn request_until_fewer_placeholders<T, F: Future<Output = anyhow::Result<T>>>(
    addresses: &[IpAddr],
    old: &str,
    request: impl Fn() -> F,
    certificate: fn(&T) -> &str,
) -> T {
    let count_placeholders = |pem: &str| {
        let all = addresses.iter();
        all.filter(|address| rotation::has_placeholder(pem, **address))
            .count()
    };
    let before = count_placeholders(old);
    if before == 0 {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(PERIOD).await;
        match request().await {
            Ok(new) if count_placeholders(certificate(&new)) < before => return new,
            Ok(_) => {}
            Err(error) => tracing::debug!(
                "the certificate keeps its placeholder: {}",
                describe(&error)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_auth::Authority;
    use caravel_auth::certificate::{NotBefore, signing_request};
    use parking_lot::Mutex;

    #[tokio::test(start_paused = true)]
    async fn a_placeholder_is_replaced_when_its_conflict_has_ended() {
        let authority = Authority::create("https://x").unwrap();
        let (_, csr) = signing_request("a").unwrap();
        let own = [IpAddr::from([10, 0, 0, 2])];
        let [real, with_placeholder] =
            [own[0], caravel_tunnel::placeholder(own[0])].map(|address| {
                let signed = authority.sign_node_server("a", &csr, &[address], NotBefore::Epoch);
                signed.unwrap()
            });
        // The responses are popped, so the real address comes last.
        let responses = Mutex::new(vec![
            Ok(real.clone()),
            Err(anyhow::anyhow!("no server")),
            Ok(with_placeholder.clone()),
        ]);
        let request = || std::future::ready(responses.lock().pop().unwrap());
        // A certificate without a placeholder causes no request, and the call never returns.
        let unneeded = request_until_fewer_placeholders(&own, &real, request, String::as_str);
        assert!(tokio::time::timeout(9 * PERIOD, unneeded).await.is_err());
        assert_eq!(responses.lock().len(), 3);
        assert_eq!(
            request_until_fewer_placeholders(&own, &with_placeholder, request, String::as_str)
                .await,
            real
        );
    }
}
