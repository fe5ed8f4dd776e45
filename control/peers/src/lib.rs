//! Communication between the servers of a cluster: the peer port for Raft, its authentication, and
//! membership.
//!
//! [`GrpcTransport`] is the client and [`serve`] the server. [`roster`] records every server that
//! has ever joined, and [`membership`] adds and removes members. Consensus itself is in the crate
//! `caravel-store`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod acceptor;
mod call;
mod caller;
mod client;
mod commits;
mod connections;
pub mod discovery;
mod failure;
mod incoming;
mod leader_stream;
mod listener;
pub mod membership;
mod redirects;
mod reports;
pub mod retired_keys;
pub mod roster;
mod service;
mod tls;

pub use call::refuses;
pub use caller::Caller;
pub use client::GrpcTransport;
pub use failure::CallFailure;
pub use listener::{PeerServer, PortCertificate, serve};
pub use membership::{Admission, MembershipError};
pub use roster::{Member, RosterError};
pub use tls::PeerTls;
