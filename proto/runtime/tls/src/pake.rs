//! Lets both ends of a TLS connection prove that they know a possibly weak secret, without
//! revealing it (ADR 100).
//!
//! The exchange is SPAKE2. An *offer* is the server's SPAKE2 message, a *share* is the client's,
//! and a *proof* is an HMAC under the key that results from the two.
//!
//! ```text
//! server   an offer for each of its secrets                Session::offer
//! client   a share and a proof for each offer              reply
//! server   its own proof, if any client proof is valid     Session::verify
//! client   checks the server's proof                       Verifier::accepts
//! ```
//!
//! The transcript includes a value that only the two ends of this connection can compute, so the
//! exchange fails through a proxy that terminates TLS. An impostor at either end can test one guess
//! of the secret for each offer.

use ring::hmac;
use rustls::{ConnectionCommon, ProtocolVersion};
use spake2::{Ed25519Group, Identity, Password, Spake2};
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A client replies to at most this many offers, since each could be an impostor's guess.
const MAX_OFFERS: usize = 2;
const CLIENT: &[u8] = b"caravel join client";
const SERVER: &[u8] = b"caravel join server";

type Exchange = Spake2<Ed25519Group>;

/// The channel binding of a TLS connection (RFC 9266).
#[derive(Clone, Copy)]
pub struct Binding([u8; 32]);

impl Binding {
    /// Returns `None` for versions before TLS 1.3. In those versions, a proxy can give two
    /// connections the same binding.
    #[must_use]
    pub fn of<Data>(connection: &ConnectionCommon<Data>) -> Option<Self> {
        if connection.protocol_version() != Some(ProtocolVersion::TLSv1_3) {
            return None;
        }
        let exported =
            connection.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", None);
        exported.ok().map(Self)
    }

    fn identities(&self) -> [Identity; 2] {
        [CLIENT, SERVER].map(|side| Identity::new(&[side, self.0.as_slice()].concat()))
    }
}

/// A client's reply to one offer.
pub struct Reply {
    pub share: Vec<u8>,
    pub proof: Vec<u8>,
}

/// The server's side of the protocol, which runs at most once on a connection.
pub struct Session {
    binding: Binding,
    /// The SPAKE2 state of each offer. It is `None` until offers are made, and empty after
    /// verification.
    offered: Mutex<Option<Vec<Exchange>>>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Session")
    }
}

impl Session {
    #[must_use]
    pub fn new(binding: Binding) -> Self {
        Self {
            binding,
            offered: Mutex::new(None),
        }
    }

    fn offered(&self) -> MutexGuard<'_, Option<Vec<Exchange>>> {
        self.offered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an offer for each secret, or `None` if offers were already made on this connection.
    ///
    /// List the least privileged secret first. Verification stops at the first valid proof, so a
    /// client that proves the first secret learns nothing about the second. In the opposite order,
    /// that client could test a guess of the more privileged secret in each successful exchange.
    pub fn offer(&self, secrets: &[&str]) -> Option<Vec<Vec<u8>>> {
        let mut offered = self.offered();
        if offered.is_some() {
            return None;
        }
        let [client, server] = self.binding.identities();
        let start = |secret: &&str| Exchange::start_b(&Password::new(secret), &client, &server);
        let (exchanges, offers): (Vec<_>, Vec<_>) = secrets.iter().map(start).unzip();
        *offered = Some(exchanges);
        Some(offers)
    }

    /// Returns the server's proof if the client has proved one of the secrets. It consumes the offers.
    pub fn verify(&self, replies: &[Reply]) -> Option<Vec<u8>> {
        let exchanges = std::mem::take(self.offered().as_mut()?);
        let mut pairs = exchanges.into_iter().zip(replies);
        pairs.find_map(|(exchange, reply)| {
            let key = finish(exchange, &reply.share)?;
            hmac::verify(&key, CLIENT, &reply.proof).ok()?;
            Some(hmac::sign(&key, SERVER).as_ref().to_vec())
        })
    }
}

/// Checks the server's proof.
pub struct Verifier(Vec<hmac::Key>);

impl Verifier {
    #[must_use]
    pub fn accepts(&self, proof: &[u8]) -> bool {
        let mut keys = self.0.iter();
        keys.any(|key| hmac::verify(key, SERVER, proof).is_ok())
    }
}

/// The client's replies to a server's offers. `None` if there are too many, or one is malformed.
#[must_use]
pub fn reply(
    binding: &Binding,
    secret: &str,
    offers: &[Vec<u8>],
) -> Option<(Vec<Reply>, Verifier)> {
    if offers.len() > MAX_OFFERS {
        return None;
    }
    let [client, server] = binding.identities();
    let mut replies = Vec::new();
    let mut keys = Vec::new();
    for offer in offers {
        let (exchange, share) = Exchange::start_a(&Password::new(secret), &client, &server);
        let key = finish(exchange, offer)?;
        let proof = hmac::sign(&key, CLIENT).as_ref().to_vec();
        replies.push(Reply { share, proof });
        keys.push(key);
    }
    Some((replies, Verifier(keys)))
}

fn finish(exchange: Exchange, share: &[u8]) -> Option<hmac::Key> {
    let key = exchange.finish(share).ok()?;
    Some(hmac::Key::new(hmac::HMAC_SHA256, &key))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONNECTION: Binding = Binding([1; 32]);

    #[test]
    fn an_exchange_needs_a_common_secret_and_one_connection() {
        for (secret, binding, succeeds) in [
            ("nodes", CONNECTION, true),
            ("servers", CONNECTION, true),
            ("other", CONNECTION, false),
            ("servers", Binding([2; 32]), false),
        ] {
            let session = Session::new(CONNECTION);
            let offers = session.offer(&["nodes", "servers"]).unwrap();
            let (replies, verifier) = reply(&binding, secret, &offers).unwrap();
            let accepted = session
                .verify(&replies)
                .map(|proof| verifier.accepts(&proof));
            assert_eq!(accepted, succeeds.then_some(true), "{secret}");
            assert!(!verifier.accepts(&replies[0].proof) && !verifier.accepts(&[]));
        }
    }

    #[test]
    fn a_connection_has_one_exchange() {
        let session = Session::new(CONNECTION);
        assert!(session.verify(&[]).is_none());
        let offers = session.offer(&["secret"]).unwrap();
        let (replies, _) = reply(&CONNECTION, "secret", &offers).unwrap();
        assert!(session.verify(&replies).is_some());
        assert!(session.verify(&replies).is_none());
        assert!(session.offer(&["secret"]).is_none());
    }

    #[test]
    fn a_client_refuses_malformed_and_surplus_offers() {
        let surplus = Session::new(CONNECTION).offer(&["a", "b", "c"]).unwrap();
        for offers in [surplus, vec![Vec::new()], vec![vec![0; 33]]] {
            assert!(reply(&CONNECTION, "a", &offers).is_none());
        }
    }
}
