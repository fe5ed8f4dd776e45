//! Classifies a failed call to another server. Servers renew their certificates by themselves, so
//! a certificate that is refused as expired suggests a wrong clock.

use std::error::Error;

use rustls::{AlertDescription, CertificateError};
use tonic::Status;

/// Wraps the TCP connector's errors so that they can be recognized. hyper-util does not export
/// their type.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct NotConnected(pub Box<dyn Error + Send + Sync>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// No TCP connection was established.
    NotConnected,
    /// The other server refused this server's certificate as expired.
    OwnCertificateExpired,
    PeerCertificateExpired,
    Other,
}

impl CallFailure {
    #[must_use]
    pub fn of(status: &Status) -> Self {
        if causes(status).any(|cause| cause.is::<NotConnected>()) {
            return Self::NotConnected;
        }
        match caravel_tls::tls_cause(status) {
            Some(rustls::Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => Self::PeerCertificateExpired,
            _ if has_expiry_alert(status) => Self::OwnCertificateExpired,
            _ => Self::Other,
        }
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Whether the peer sent the TLS alert `CertificateExpired`. In TLS 1.3 that alert arrives after
/// the client has finished its handshake, so the h2 crate reads the alert. h2 keeps only the text
/// of an I/O error, so this function must compare text.
fn has_expiry_alert(status: &Status) -> bool {
    let alert = rustls::Error::AlertReceived(AlertDescription::CertificateExpired).to_string();
    causes(status).any(|cause| cause.to_string().contains(&alert))
}
