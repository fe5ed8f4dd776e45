//! Lets a machine prove to the other machines that its containers have stopped. A migration to
//! Caravel and the revert of a migration both need this while neither cluster's API is running (ADR
//! 102).
//!
//! After stopping its containers, the machine listens on the ports that its API server or kubelet
//! used, and sends one line of text to whoever connects. That listener is a [`Witness`], and what
//! another machine learns by connecting is a [`Proof`]. A closed port proves nothing, because
//! containers outlive a daemon.
//!
//! ```text
//! probe finds at the port                     proof
//! TLS, with a certificate of the old cluster  OldRunning
//! "the old installation has stopped"          OldStopped
//! "Caravel has stopped"                       CaravelStopped
//! anything else, or nothing                   none
//! ```

use caravel_auth::authority::CLUSTER_CA;
use caravel_auth::certificate::parse_pem;
use caravel_client::{Config, Credential, connect};
use futures::StreamExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use x509_parser::parse_x509_certificate;

/// The deadline of one probe.
pub const TIMEOUT: Duration = Duration::from_secs(3);
/// The kubelet's port on this machine, as a URL that a [`Witness`] can listen on.
pub const KUBELET: &str = "https://0.0.0.0:10250";
const MAX_CONCURRENT_PROBES: usize = 128;
const OLD_STOPPED: &str = "the old installation has stopped\n";
const CARAVEL_STOPPED: &str = "Caravel has stopped\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The old installation, k3s or kubeadm, and its containers have stopped.
    OldStopped,
    /// Caravel and its containers have stopped, for a revert.
    CaravelStopped,
    /// The old API server or kubelet responds.
    OldRunning,
}

/// The proof that was obtained from each URL. A URL that gave none is absent.
pub type Proofs<'a> = BTreeMap<&'a str, Proof>;

/// Listeners that send this machine's proof, `line`, to whoever connects.
pub struct Witness {
    listeners: Vec<TcpListener>,
    line: &'static str,
}

impl Witness {
    pub async fn of_old_stop(urls: &[String]) -> Self {
        Self::listen(urls, OLD_STOPPED).await
    }

    pub async fn of_caravel_stop(urls: &[String]) -> Self {
        Self::listen(urls, CARAVEL_STOPPED).await
    }

    /// Listens on the port of each URL. A port that is still in use is skipped, so other machines
    /// get no proof of a stop at that port.
    async fn listen(urls: &[String], line: &'static str) -> Self {
        let mut listeners = Vec::new();
        for own in urls.iter().filter_map(|url| address(url)) {
            // Try the wildcard addresses first, because behind NAT the URL's address is on no local
            // interface.
            for ip in [
                Ipv6Addr::UNSPECIFIED.into(),
                Ipv4Addr::UNSPECIFIED.into(),
                own.ip(),
            ] {
                if let Ok(listener) = TcpListener::bind(SocketAddr::new(ip, own.port())).await {
                    listeners.push(listener);
                }
            }
        }
        Self { listeners, line }
    }

    /// Answers connections while `work` runs, and then frees the ports.
    pub async fn during<T>(self, work: impl Future<Output = T>) -> T {
        let all = self
            .listeners
            .iter()
            .map(|listener| answer(listener, self.line));
        // This future never completes, even if there are no listeners, so `work` gives the result.
        let answers = async {
            futures::future::join_all(all).await;
            std::future::pending::<T>().await
        };
        tokio::select! {
            result = work => result,
            result = answers => result,
        }
    }
}

async fn answer(listener: &TcpListener, line: &str) {
    loop {
        match listener.accept().await {
            // A failed write is ignored, because the peer retries.
            Ok((mut stream, _)) => drop(stream.write_all(line.as_bytes()).await),
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

fn address(url: &str) -> Option<SocketAddr> {
    connect::authority(url).ok()?.parse().ok()
}

/// Probes all `urls` concurrently. `old_ca` is the old cluster's server CA, in PEM.
pub async fn collect<'a>(urls: impl IntoIterator<Item = &'a String>, old_ca: &str) -> Proofs<'a> {
    let probes = futures::stream::iter(urls).map(|url| async move {
        match timeout(TIMEOUT, Box::pin(probe(url, old_ca))).await {
            Ok(Some(proof)) => Some((url.as_str(), proof)),
            Ok(None) | Err(_) => None,
        }
    });
    let found: Vec<_> = probes
        .buffer_unordered(MAX_CONCURRENT_PROBES)
        .collect()
        .await;
    found.into_iter().flatten().collect()
}

async fn probe(url: &str, old_ca: &str) -> Option<Proof> {
    let address = address(url)?;
    // Accept any certificate, because kubeadm's kubelets sign their own.
    let verifier = caravel_tls::AnyCertificate(Arc::new(caravel_tls::provider()));
    let config = caravel_tls::client()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    let host = address.ip().to_string();
    if let Ok(stream) = caravel_tls::connect(Arc::new(config), &host, address.port()).await {
        let issuer_name = issuer(&stream)?;
        return is_old(&issuer_name, old_ca).then_some(Proof::OldRunning);
    }
    // No TLS server responds. Connect again, and read the line that a witness would send.
    let stream = caravel_host::net::connect(address).await.ok()?;
    let mut line = String::new();
    stream.take(64).read_to_string(&mut line).await.ok()?;
    match line.as_str() {
        OLD_STOPPED => Some(Proof::OldStopped),
        CARAVEL_STOPPED => Some(Proof::CaravelStopped),
        _ => None,
    }
}

fn issuer(stream: &caravel_tls::Stream) -> Option<String> {
    let (_, session) = stream.get_ref();
    let leaf = session.peer_certificates()?.first()?;
    let (_, leaf) = parse_x509_certificate(leaf).ok()?;
    Some(leaf.issuer().to_string())
}

/// Whether a certificate's issuer belongs to the old installation: the old cluster's CA, or a
/// kubelet's self-signed CA, which is named `NODE-ca@TIME`.
fn is_old(issuer: &str, old_ca: &str) -> bool {
    issuer.contains("-ca@")
        || parse_pem(old_ca).iter().any(|der| {
            parse_x509_certificate(der).is_ok_and(|(_, ca)| ca.subject().to_string() == issuer)
        })
}

/// Whether Caravel's API server responds at `url`. Its certificate is verified with the old CA,
/// which has cross-signed Caravel's CA.
pub async fn is_caravel(url: &str, old_ca: &str) -> bool {
    let config = Config {
        servers: vec![url.to_owned()],
        ca: old_ca.to_owned(),
        credential: Credential::Anonymous,
        namespace: None,
    };
    let Ok(Ok(stream)) = timeout(TIMEOUT, Box::pin(connect::tls(&config, url))).await else {
        return false;
    };
    issuer(&stream).is_some_and(|issuer| issuer.contains(CLUSTER_CA))
}

/// The machines on which Caravel's containers may still run during a revert. `machine_by_url` maps
/// each probed URL to its machine.
///
/// The result is empty if an old API server is running. That shows that Caravel never started, or
/// that the server's own revert has already had a proof from every machine.
pub fn unproven<'a>(
    machine_by_url: &'a BTreeMap<String, String>,
    api_urls: &[String],
    proofs: &Proofs<'_>,
) -> BTreeSet<&'a str> {
    let has = |url: &String, proof: Proof| proofs.get(url.as_str()) == Some(&proof);
    if api_urls.iter().any(|url| has(url, Proof::OldRunning)) {
        return BTreeSet::new();
    }
    // One proof at any of a machine's URLs suffices. `OldStopped` does not count, because Caravel
    // may have started on that machine since.
    let mut machines = BTreeSet::from_iter(machine_by_url.values().map(String::as_str));
    for (url, machine) in machine_by_url {
        if has(url, Proof::CaravelStopped) || has(url, Proof::OldRunning) {
            machines.remove(machine.as_str());
        }
    }
    machines
}

#[cfg(test)]
mod tests {
    use super::Proof::*;
    use super::*;

    #[tokio::test]
    async fn only_a_witness_proves_a_stop() {
        for (line, expected) in [
            (OLD_STOPPED, Some(OldStopped)),
            (CARAVEL_STOPPED, Some(CaravelStopped)),
            ("", None),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let urls = [format!("https://{}", listener.local_addr().unwrap())];
            let listeners = vec![listener];
            let witness = Witness { listeners, line };
            assert_eq!(
                witness.during(Box::pin(probe(&urls[0], ""))).await,
                expected
            );
        }
    }

    #[test]
    fn only_the_old_issuers_count_as_old() {
        let name = |pem: &str| {
            let chain = parse_pem(pem);
            let (_, ca) = parse_x509_certificate(&chain[0]).unwrap();
            ca.subject().to_string()
        };
        let cas = caravel_auth::Authority::create("https://a")
            .unwrap()
            .to_pem();
        // Any CA with another name than Caravel's cluster CA can stand in for the old CA.
        let old_ca = cas.front_proxy_cert;
        assert!(is_old(&name(&old_ca), &old_ca));
        assert!(is_old("CN=node-1-ca@1700000000", &old_ca));
        assert!(!is_old(&name(&cas.cluster_cert), &old_ca));
    }

    #[test]
    fn a_revert_waits_for_every_machine_without_a_proof() {
        // Each pair is a URL and its machine. "s" and "n" stand for the kubelets' URLs.
        let pairs = [("api", "server"), ("s", "server"), ("n", "node")];
        let machine_by_url = BTreeMap::from(pairs.map(|(url, name)| (url.into(), name.into())));
        // Each row has the proofs that were obtained, and the machines that remain unproven.
        for (proofs, expected) in [
            (vec![], vec!["node", "server"]),
            (vec![("api", CaravelStopped)], vec!["node"]),
            (vec![("api", OldStopped), ("n", OldRunning)], vec!["server"]),
            (vec![("s", CaravelStopped), ("n", CaravelStopped)], vec![]),
            (vec![("api", OldRunning)], vec![]),
        ] {
            let proofs = Proofs::from_iter(proofs);
            let found = unproven(&machine_by_url, &["api".to_owned()], &proofs);
            assert_eq!(Vec::from_iter(found), expected, "{proofs:?}");
        }
    }
}
