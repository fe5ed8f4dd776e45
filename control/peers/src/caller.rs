//! Authenticates calls between servers. Each call names its sender in gRPC metadata, and the
//! receiver checks that metadata against the client certificate, the cluster ID and the *roster*.
//! The roster records every server that has joined, the ID of its data directory, and whether it
//! was removed.

use crate::reports::REMOVED;
use crate::{roster, tls};
use caravel_store::{Identity, Store};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

const CLUSTER: &str = "caravel-cluster";
const FROM: &str = "caravel-from";
const INCARNATION: &str = "caravel-incarnation";
const TO: &str = "caravel-to";

/// The identity that the sender of a call claims. [`Caller::check`] verifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    pub cluster: u128,
    /// The sender's server ID.
    pub from: u64,
    /// The random ID of the sender's data directory, or 0 for a joining server that has none yet.
    pub incarnation: u64,
    /// The ID of the server that the call is meant for, or 0 for any server.
    pub to: u64,
}

impl Caller {
    /// Writes this identity into the metadata of a request.
    pub(crate) fn add_metadata<T>(&self, request: &mut Request<T>) {
        let fields = [
            (CLUSTER, format!("{:032x}", self.cluster)),
            (FROM, self.from.to_string()),
            (INCARNATION, format!("{:016x}", self.incarnation)),
            (TO, self.to.to_string()),
        ];
        for (name, value) in fields {
            if let Ok(value) = value.parse() {
                request.metadata_mut().insert(name, value);
            }
        }
    }

    fn read(metadata: &MetadataMap) -> Option<Self> {
        let text = |name: &str| metadata.get(name)?.to_str().ok();
        Some(Self {
            cluster: u128::from_str_radix(text(CLUSTER)?, 16).ok()?,
            from: text(FROM)?.parse().ok()?,
            incarnation: u64::from_str_radix(text(INCARNATION)?, 16).ok()?,
            to: text(TO)?.parse().ok()?,
        })
    }

    /// Returns the caller of a request, if it is authenticated and allowed to call this server.
    ///
    /// # Errors
    /// PERMISSION_DENIED or FAILED_PRECONDITION, with the reason.
    pub(crate) fn check<T>(request: &Request<T>, store: &Store) -> Result<Self, Status> {
        let server = server_of(request)?;
        let caller = Self::read(request.metadata())
            .ok_or_else(|| Status::invalid_argument("the request does not identify its sender"))?;
        if caller.from != server {
            return Err(Status::permission_denied(format!(
                "the certificate is server {server}'s, the call says {}",
                caller.from
            )));
        }
        caller.check_receiver(store.identity())?;
        match roster::admits(&store.snapshot(), caller.from, caller.incarnation) {
            Ok(()) => Ok(caller),
            // `OtherDisk` means that the ID of the data directory differs from the roster's. That
            // is expected of a joining server, which has no such ID yet.
            Err(roster::RosterError::OtherDisk(_)) if caller.incarnation == 0 => Ok(caller),
            Err(error @ roster::RosterError::Removed(_)) => Err(mark_as_removed(
                Status::permission_denied(error.to_string()),
            )),
            Err(error) => Err(Status::failed_precondition(error.to_string())),
        }
    }

    fn check_receiver(&self, me: Identity) -> Result<(), Status> {
        if self.cluster != me.cluster {
            return Err(Status::failed_precondition(format!(
                "this server belongs to another cluster ({:032x})",
                me.cluster
            )));
        }
        if self.to != 0 && self.to != me.node {
            return Err(Status::failed_precondition(format!(
                "this is server {}, not server {}",
                me.node, self.to
            )));
        }
        Ok(())
    }
}

/// Adds the metadata that tells the caller that it was removed from the cluster.
fn mark_as_removed(mut status: Status) -> Status {
    status
        .metadata_mut()
        .insert(REMOVED, tonic::metadata::MetadataValue::from_static("1"));
    status
}

/// The ID of the server that the client certificate was issued to.
pub(crate) fn server_of<T>(request: &Request<T>) -> Result<u64, Status> {
    let certificates = request.peer_certs();
    certificates
        .as_deref()
        .and_then(|chain| tls::server_of(chain.first()?))
        .ok_or_else(|| Status::permission_denied("the certificate is not a server's"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An ID that needs more than 64 bits.
    const OWN_CLUSTER: u128 = 7 << 100;

    #[test]
    fn the_metadata_names_the_sender_and_the_receiver() {
        let caller = Caller {
            cluster: OWN_CLUSTER,
            from: 2,
            incarnation: u64::MAX,
            to: 3,
        };
        let mut request = Request::new(());
        caller.add_metadata(&mut request);
        assert_eq!(Caller::read(request.metadata()), Some(caller));
        let me = |cluster, node| Identity {
            cluster,
            node,
            incarnation: 1,
        };
        assert!(caller.check_receiver(me(OWN_CLUSTER, 3)).is_ok());
        assert!(caller.check_receiver(me(OWN_CLUSTER, 4)).is_err());
        assert!(caller.check_receiver(me(8, 3)).is_err());
        let joining = Caller { to: 0, ..caller };
        assert!(joining.check_receiver(me(OWN_CLUSTER, 4)).is_ok());
    }
}
