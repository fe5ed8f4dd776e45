//! The servers of one cluster among themselves: the port on which they agree, who may speak there, and who belongs.
//!
//! [`GrpcTransport`] sends, [`serve`] receives, [`roster`] remembers every server there ever was, and [`membership`]
//! admits and removes. Nothing here decides what is agreed on; that is the store's.

mod acceptor;
mod call;
mod caller;
mod client;
mod commits;
mod connections;
mod heard;
mod incoming;
mod leader_stream;
mod listener;
pub mod membership;
pub mod roster;
mod service;
mod tls;

pub use call::refuses;
pub use caller::Caller;
pub use client::GrpcTransport;
pub use listener::{PortCertificate, Served, serve};
pub use membership::{Admission, MembershipError};
pub use roster::{Member, RosterError};
pub use tls::PeerTls;
