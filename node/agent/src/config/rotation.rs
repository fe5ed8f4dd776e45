//! Reads the expiry and the addresses of this node's certificates. It does no I/O.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, X509Certificate};

/// When the first certificate in `pem` expires, in Unix time.
pub(crate) fn expiry(pem: &str) -> Option<i64> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let (_, certificate) = X509Certificate::from_der(&der).ok()?;
    Some(certificate.validity().not_after.timestamp())
}

/// Whether the first certificate in `pem` was issued for the address. Loopback addresses always
/// pass, because certificates neither list nor need them.
///
/// The certificate of a node behind NAT lists a *placeholder* instead of the node's address. The
/// placeholder is an unroutable IPv6 address that is derived from the real one. It shows which
/// address the certificate was issued for, without making the certificate valid for that address.
pub fn covers(pem: &str, address: IpAddr) -> bool {
    address.is_loopback() || is_valid_for(pem, address) || has_placeholder(pem, address)
}

/// Whether the first certificate in `pem` has a placeholder for the address.
pub fn has_placeholder(pem: &str, address: IpAddr) -> bool {
    is_valid_for(pem, caravel_tunnel::placeholder(address))
}

fn is_valid_for(pem: &str, address: IpAddr) -> bool {
    let verified = || {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let certificate = rustls::server::ParsedCertificate::try_from(&der).ok()?;
        rustls::client::verify_server_name(&certificate, &address.to_canonical().into()).ok()
    };
    verified().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_auth::Authority;
    use caravel_auth::certificate::NotBefore;

    #[test]
    fn a_certificate_covers_only_its_own_address() {
        let ca = Authority::create("https://x").unwrap();
        let (_, request) = caravel_auth::certificate::signing_request("a").unwrap();
        let own = "192.0.2.1".parse().unwrap();
        let pem = ca
            .sign_node_server("a", &request, &[own], NotBefore::Epoch)
            .unwrap();
        for (address, expected) in [
            ("192.0.2.1", true),
            ("192.0.2.2", false),
            ("127.0.0.1", true),
        ] {
            assert_eq!(
                covers(&pem, address.parse().unwrap()),
                expected,
                "{address}"
            );
        }
    }
}
