//! Warns the administrator about clients that reject this server's certificate as expired. A node
//! whose clock is far ahead cannot connect, so its TLS alert is the only sign of the problem.
//!
//! Any client can send that alert. So the warning has the lowest severity, a notice, and is raised
//! for only a few addresses.

use caravel_exporter::warnings::Warning;
use parking_lot::Mutex;
use rustls::AlertDescription;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

const MAX_CLIENTS: usize = 8;
/// How long a warning stays. It is longer than a node waits between attempts.
const LISTED_FOR: Duration = Duration::from_secs(40);
const REMEDY: &str = "synchronize its clock with NTP (systemd-timesyncd or chrony)";

#[derive(Default)]
pub(crate) struct WrongClocks(Mutex<BTreeMap<IpAddr, (Instant, Warning)>>);

impl WrongClocks {
    /// Records `client` if its handshake failed with the alert `certificate_expired`, and ignores other errors.
    pub fn record(&self, client: IpAddr, error: &std::io::Error) {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        if cause
            != Some(&rustls::Error::AlertReceived(
                AlertDescription::CertificateExpired,
            ))
        {
            return;
        }
        let client = client.to_canonical();
        let mut listed = self.0.lock();
        if let Some((at, _)) = listed.get_mut(&client) {
            *at = Instant::now();
        } else if listed.len() < MAX_CLIENTS {
            let message = format!(
                "the machine at {client} refuses the API's certificate as expired, so its clock is probably months ahead"
            );
            tracing::warn!("{message}: {REMEDY}");
            listed.insert(client, (Instant::now(), Warning::notice(message, REMEDY)));
        }
    }

    pub fn expire(&self, now: Instant) {
        self.0.lock().retain(|_, (at, _)| now < *at + LISTED_FOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expiry_alerts_cause_warnings_which_are_capped_and_expire() {
        let clocks = WrongClocks::default();
        let alert = |alert| std::io::Error::other(rustls::Error::AlertReceived(alert));
        clocks.record([192, 0, 2, 1].into(), &alert(AlertDescription::UnknownCA));
        assert!(clocks.0.lock().is_empty());
        for host in 1..100 {
            let expired = alert(AlertDescription::CertificateExpired);
            clocks.record([192, 0, 2, host].into(), &expired);
        }
        assert_eq!(clocks.0.lock().len(), MAX_CLIENTS);
        clocks.expire(Instant::now() + LISTED_FOR);
        assert!(clocks.0.lock().is_empty());
    }
}
