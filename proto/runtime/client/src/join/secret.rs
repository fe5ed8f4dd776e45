//! Gets the hash of the cluster's CA from a server that proves that it knows the join secret. A
//! generated join token contains that hash, but a secret that an administrator chose does not (ADR
//! 100).
//!
//! The server's certificate cannot be verified yet, so nothing that reveals the secret is sent. The
//! two sides run a password-authenticated key exchange (PAKE) instead:
//! 1. The server sends a public value (an *offer*) for each secret that it accepts.
//! 2. The client replies to each with its own public value, and proves that it has the shared key.
//! 3. The server returns its own proof, together with the CA's hash.

use super::{JoinError, check_servers, grpc_over, handshake, within_deadline};
use caravel_rpc::cluster::v1::join_client::JoinClient;
use caravel_rpc::cluster::v1::{OfferSecretsRequest, ProveSecretRequest, SecretProof};
use caravel_tls::AnyCertificate;
use caravel_tls::pake::{self, Binding, Reply, Verifier};
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::TlsConnector;
use tonic::transport::Channel;

/// An attacker who poses as a server can use each exchange to test guesses of the secret. This
/// delay limits the rate of guesses, whatever the attacker responds and however soon the caller
/// retries.
const DELAY_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// Returns the hash of the CA of the first server that knows `secret`.
///
/// # Errors
/// See [`JoinError`]. The error is temporary unless a server has refused.
pub async fn ca_hash(servers: &[String], secret: &str) -> Result<String, JoinError> {
    check_servers(servers)?;
    // The first permanent error is reported, or else the last temporary one.
    let mut reported: Option<JoinError> = None;
    for server in servers {
        match Box::pin(authenticate(server, secret)).await {
            Ok(hash) => return Ok(hash),
            Err(error) if reported.as_ref().is_none_or(JoinError::is_temporary) => {
                reported = Some(error);
            }
            Err(_) => {}
        }
    }
    Err(reported.unwrap_or(JoinError::NoServers))
}

async fn authenticate(server: &str, secret: &str) -> Result<String, JoinError> {
    let (client, replies, verifier) = within_deadline(server, begin(server, secret)).await?;
    let result = within_deadline(server, prove(server, client, replies, verifier)).await;
    if result.is_err() {
        tokio::time::sleep(DELAY_AFTER_FAILURE).await;
    }
    result
}

/// Connects, and computes the replies to the server's offers. The `Verifier` later checks the
/// server's proof.
async fn begin(
    server: &str,
    secret: &str,
) -> Result<(JoinClient<Channel>, Vec<Reply>, Verifier), JoinError> {
    let unverified = AnyCertificate(Arc::new(caravel_tls::provider()));
    let mut config = caravel_tls::client()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(unverified))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let tls = handshake(server, TlsConnector::from(Arc::new(config))).await?;
    // The channel binding (RFC 9266) ties the exchange to this TLS connection.
    let binding = Binding::of(tls.get_ref().1);
    let binding = binding.ok_or_else(|| refused(server, "a chosen secret needs TLS 1.3"))?;
    let mut client = JoinClient::new(grpc_over(server, tls).await?);
    let response = client.offer_secrets(OfferSecretsRequest {}).await;
    let response = response.map_err(|status| match status.code() {
        tonic::Code::Unimplemented => refused(
            server,
            "its release accepts no chosen secret: upgrade it, or use a token from `caravel token create`",
        ),
        _ => JoinError::of_status(server, &status),
    })?;
    let replied = pake::reply(&binding, secret, &response.get_ref().offers);
    let (replies, verifier) = replied.ok_or_else(|| refused(server, "its offers are malformed"))?;
    Ok((client, replies, verifier))
}

async fn prove(
    server: &str,
    mut client: JoinClient<Channel>,
    replies: Vec<Reply>,
    verifier: Verifier,
) -> Result<String, JoinError> {
    let proofs = replies
        .into_iter()
        .map(|Reply { share, proof }| SecretProof { share, proof })
        .collect();
    let response = client.prove_secret(ProveSecretRequest { proofs }).await;
    let response = response.map_err(|status| JoinError::of_status(server, &status))?;
    let response = response.into_inner();
    if !verifier.accepts(&response.proof) || response.ca_hash.is_empty() {
        return Err(refused(
            server,
            "it has not proved that it knows the secret",
        ));
    }
    Ok(response.ca_hash)
}

fn refused(server: &str, message: &str) -> JoinError {
    JoinError::Refused {
        server: server.to_owned(),
        message: message.to_owned(),
    }
}
