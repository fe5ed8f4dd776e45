//! The loop that renews a running node's certificates, and reports why a renewal fails. It decides
//! by an API server's clock whether renewal is due.
//!
//! `Renewal` has the node's addresses and the directory of its *identity*: the certificates and
//! settings that the node got from the cluster. A `Sample` is a simultaneous reading of the
//! server's clock and this machine's.

use super::Renewal;
use super::clock::{Sample, sleep_unless_clock_jumps};
use super::remedy::tls_remedy;
use crate::joining::Identity;
use caravel_api::clock::Reading;
use caravel_auth::authn::certificate_user;
use caravel_auth::validity::Validity;
use caravel_client::describe;
use caravel_exporter::warnings::Warning;
use std::time::{Duration, Instant, SystemTime};

const PERIOD: Duration = Duration::from_secs(30);
/// The check interval while no server responds or the node's certificates are unusable.
const RETRY: Duration = Duration::from_secs(5);
const LOG_PERIOD: Duration = Duration::from_secs(60);
/// Storing new certificates restarts the node agent, so they are accepted only if they expire at
/// least this much later than the old ones.
const MIN_GAIN: Duration = Duration::from_secs(86_400);

impl Renewal<'_> {
    /// Whether a certificate is due for renewal, is unreadable, or lacks one of the node's
    /// addresses.
    pub(super) fn is_due(&self, identity: &Identity, now: SystemTime) -> bool {
        let needs_renewal = |pem| Validity::of_pem(pem).is_none_or(|validity| validity.is_due(now));
        needs_renewal(&identity.client_cert)
            || needs_renewal(&identity.server_cert)
            || self.has_new_address(identity)
    }

    fn has_new_address(&self, identity: &Identity) -> bool {
        self.missing_address(&identity.server_cert).is_some()
    }

    /// Waits until renewal is due, and returns the new identity. The daemon then restarts the node
    /// agent.
    ///
    /// A clock jump may invalidate the pods' tokens, which that restart renews. So after a jump,
    /// this function returns the old identity.
    ///
    /// Each iteration has these steps:
    ///
    /// 1. Read a server's clock through the node's API load balancer, whose URL is `balancer`.
    /// 2. Renew if that is due, or if the server refused the node's certificate.
    /// 3. Otherwise, check whether a clock has jumped since the previous sample.
    /// 4. Raise a warning for any failure, and sleep.
    pub(super) async fn renew_when_due(
        &self,
        old: &Identity,
        client: &kube::Client,
        balancer: &str,
    ) -> Identity {
        let mut previous_sample: Option<Sample> = None;
        let mut logged_at: Option<Instant> = None;
        let mut last_response = Instant::now();
        loop {
            // The sleep below compares the clock with this reading, and ends early after a jump.
            let began = Reading::new(caravel_host::clock::machine());
            let clock_query = Sample::take(client).await;
            // An outage is reported only once no server has responded for `PERIOD`.
            let outage = match &clock_query {
                Ok(_) => {
                    last_response = Instant::now();
                    None
                }
                Err(error) if last_response.elapsed() > PERIOD => {
                    let servers = self.known_servers(old).join(", ");
                    Some(format!(
                        "no server responds ({servers}): {}",
                        describe(&error)
                    ))
                }
                Err(_) => None,
            };
            let sample = clock_query.as_ref().ok().copied();
            let unauthorized = sample.is_some_and(|sample| sample.unauthorized);
            // A TLS error has its own remedy, and is reported at once.
            let mut failure = clock_query
                .err()
                .filter(|error| tls_remedy(error).is_some());
            // If no server responded, this machine's clock has to do.
            let now = sample.map_or_else(caravel_host::clock::machine, |sample| sample.server);
            if unauthorized || self.is_due(old, now) {
                // Try the node's API load balancer first, because it routes to the server whose
                // clock was just read.
                let mut servers = Vec::new();
                if sample.is_some() {
                    servers.push(balancer.to_owned());
                }
                servers.extend(self.known_servers(old));
                match Box::pin(self.renew_from(servers, old)).await {
                    Ok(new) => return new,
                    Err(error) => failure = failure.or(Some(error)),
                }
            } else if let Some(sample) = sample {
                if previous_sample.is_some_and(|earlier| sample.has_jumped_since(&earlier)) {
                    tracing::info!(
                        "this machine's clock or the server's was set: renewing the pods' tokens"
                    );
                    return old.clone();
                }
                previous_sample = Some(sample);
            }
            // The warning stays raised until it is dropped, after the sleep below.
            let _warning = problem(failure, outage).map(|(message, remedy)| {
                if logged_at.is_none_or(|at| at.elapsed() > LOG_PERIOD) {
                    logged_at = Some(Instant::now());
                    tracing::warn!("{message}: {remedy}");
                }
                Warning::problem(message, remedy)
            });
            let is_urgent = sample.is_none() || unauthorized || self.has_new_address(old);
            sleep_unless_clock_jumps(if is_urgent { RETRY } else { PERIOD }, began).await;
        }
    }

    /// Requests new certificates, and stores them unless they are no better than the old ones.
    async fn renew_from(&self, servers: Vec<String>, old: &Identity) -> anyhow::Result<Identity> {
        // Also renew the credentials of the DNS server and the Ingress proxy, if the node has any.
        let new = self
            .request_from(servers, old, old.services.is_some())
            .await?;
        anyhow::ensure!(
            self.is_improvement(&new, old),
            "new ones would last no longer, so clocks differ; `caravel doctor` names the machine"
        );
        self.store(new)
    }

    fn is_improvement(&self, new: &Identity, old: &Identity) -> bool {
        let old_is_outdated =
            self.has_new_address(old) || new.ca != old.ca || machine_uid(new) != machine_uid(old);
        old_is_outdated
            || outlasts(&new.client_cert, &old.client_cert)
            || outlasts(&new.server_cert, &old.server_cert)
    }
}

/// Returns a warning's message and remedy. `failure` is the error of a renewal, and `outage` is the
/// message that no server has responded for a while.
fn problem(
    failure: Option<anyhow::Error>,
    outage: Option<String>,
) -> Option<(String, &'static str)> {
    let remedy = if outage.is_some() {
        "check that a majority of the servers runs, and that this machine reaches their port. If all have moved, correct `server` in its config.yaml and restart it"
    } else {
        "remove the cause; the node retries by itself"
    };
    let remedy = failure.as_ref().and_then(tls_remedy).unwrap_or(remedy);
    let failure = failure.map(|error| {
        format!(
            "the node's certificates cannot be renewed: {}",
            describe(&error)
        )
    });
    let message = failure.or(outage)?;
    Some((message, remedy))
}

/// Returns the UID in the client certificate, which changes when a revoked node joins again.
fn machine_uid(identity: &Identity) -> Option<String> {
    let chain = caravel_auth::certificate::parse_pem(&identity.client_cert);
    Some(certificate_user(chain.first()?).ok()?.uid)
}

/// Whether the certificate `new` expires much later than `old`, or becomes valid earlier. An
/// earlier start helps if `old` was issued by a clock that ran ahead, and so is not valid yet.
fn outlasts(new: &str, old: &str) -> bool {
    match (Validity::of_pem(new), Validity::of_pem(old)) {
        (Some(new), Some(old)) => {
            new.not_after > old.not_after + MIN_GAIN || new.not_before < old.not_before
        }
        (new, _) => new.is_some(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::anyhow;

    #[test]
    fn each_persistent_failure_has_its_remedy() {
        let expired = anyhow!(rustls::Error::from(rustls::CertificateError::Expired));
        for (failure, outage, expected) in [
            (None, Some("no server responds"), "majority"),
            (
                Some(anyhow!("cannot be reached")),
                Some("no server responds"),
                "majority",
            ),
            (Some(expired), Some("no server responds"), "clock"),
            (Some(anyhow!("disk full")), None, "remove the cause"),
        ] {
            let found = problem(failure, outage.map(str::to_owned));
            assert!(found.unwrap().1.contains(expected), "{expected}");
        }
        assert_eq!(problem(None, None), None);
    }
}
