//! A certificate's period of validity, and when a node renews the certificate. This module does no
//! I/O.

use crate::certificate::{LEAF_VALIDITY, parse_pem};
use rustls::pki_types::{CertificateDer, UnixTime};
use std::time::{Duration, SystemTime};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: SystemTime,
    pub not_after: SystemTime,
    /// Spreads renewals over time. The value comes from the serial number, so that it stays the
    /// same across restarts.
    jitter: u8,
}

impl Validity {
    /// The validity of the first certificate in `pem`.
    pub fn of_pem(pem: &str) -> Option<Self> {
        Self::of_der(parse_pem(pem).first()?)
    }

    pub fn of_der(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let period = certificate.validity();
        Some(Self {
            not_before: period.not_before.to_datetime().into(),
            not_after: period.not_after.to_datetime().into(),
            jitter: *certificate.raw_serial().last()?,
        })
    }

    /// The validity of a client certificate, if one of the CAs in `ca_pem` signed it. `chain`
    /// starts with that certificate. The chain is verified as of the time of issue, so it may have
    /// expired since.
    pub fn of_signed(chain: &[CertificateDer<'_>], ca_pem: &str) -> Option<Self> {
        let (leaf, rest) = chain.split_first()?;
        let validity = Self::of_der(leaf)?;
        let issued = validity.issued().duration_since(SystemTime::UNIX_EPOCH);
        let issued = UnixTime::since_unix_epoch(issued.ok()?);
        let verifier = crate::authn::tls::chain_verifier(&parse_pem(ca_pem)).ok()?;
        verifier.verify_client_cert(leaf, rest, issued).ok()?;
        Some(validity)
    }

    /// When a leaf certificate was signed. `not_before` may be backdated to 1970, and the time is
    /// then computed as the expiry minus the standard lifetime.
    pub fn issued(&self) -> SystemTime {
        self.not_before.max(self.not_after - LEAF_VALIDITY)
    }

    /// The expiry in Unix time.
    pub fn expiry(&self) -> u64 {
        let since = self.not_after.duration_since(SystemTime::UNIX_EPOCH);
        since.unwrap_or(Duration::ZERO).as_secs()
    }

    /// Whether renewal is due: before `not_before`, or after 70 to 90 % of the lifetime, as in pkg/kubelet/certificate.
    pub fn is_due(&self, now: SystemTime) -> bool {
        let life = self.not_after.duration_since(self.issued());
        let tenth = life.unwrap_or_default() / 10;
        let spread = tenth * 2 * u32::from(self.jitter) / u32::from(u8::MAX);
        let due = self.issued() + tenth * 7 + spread;
        now < self.not_before || now >= due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificate::{Ca, Profile};

    fn day(number: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(number * 86_400)
    }

    #[test]
    fn renewal_is_due_between_seven_and_nine_tenths() {
        // The times are in days. The certificate was issued on day 1000, and expires on day 1365.
        for (not_before, jitter, now, due) in [
            // A `not_before` of 0 is backdated to 1970, and does not lengthen the lifetime.
            (0, 0, 1, false),
            // Renewal is due on day 1255.5 without jitter, and on day 1328.5 with the most.
            (0, 0, 1255, false),
            (0, 0, 1256, true),
            (0, 255, 1328, false),
            (0, 255, 1329, true),
            (1000, 0, 1255, false),
            // A certificate that is not valid yet is renewed too.
            (1000, 0, 999, true),
        ] {
            let validity = Validity {
                not_before: day(not_before),
                not_after: day(1365),
                jitter,
            };
            assert_eq!(
                validity.is_due(day(now)),
                due,
                "{not_before} {jitter} {now}"
            );
        }
        assert_eq!(Validity::of_pem("nonsense"), None);
    }

    #[test]
    fn an_expired_chain_is_recognized_only_for_a_client_of_the_same_ca() {
        let [ours, other] = [(); 2].map(|()| Ca::create("ca", day(1000)).unwrap());
        let client = Profile::Client {
            name: "a".into(),
            group: None,
        };
        let server = Profile::Server {
            name: "a".into(),
            group: None,
            dns: Vec::new(),
            ips: Vec::new(),
        };
        // The expected value is the certificate's `not_before` and its time of issue.
        for (ca, profile, expected) in [
            (&ours, &client, Some((day(0), day(1000)))),
            (&ours, &server, None),
            (&other, &client, None),
        ] {
            let issued = ca.issue(profile, day(1000), LEAF_VALIDITY).unwrap();
            let found = Validity::of_signed(&parse_pem(&issued.cert_pem), ours.cert_pem());
            assert_eq!(
                found.map(|validity| (validity.not_before, validity.issued())),
                expected
            );
        }
    }
}
