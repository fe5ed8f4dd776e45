//! Classifies a failed call to another server, for the diagnosis of wrong clocks.

use std::error::Error;

use rustls::{AlertDescription, CertificateError};
use tonic::Status;

/// Marks the TCP connector's errors, whose own type hyper-util does not export.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(crate) struct NotConnected(pub Box<dyn Error + Send + Sync>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// No TCP connection was established.
    NotConnected,
    /// The other server refused this one's certificate as expired.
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

/// In TLS 1.3 the alert follows the client's handshake, so h2 reads it, and h2 keeps only the text of an I/O error.
fn has_expiry_alert(status: &Status) -> bool {
    let alert = rustls::Error::AlertReceived(AlertDescription::CertificateExpired).to_string();
    causes(status).any(|cause| cause.to_string().contains(&alert))
}
