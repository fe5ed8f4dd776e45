//! Connections: accepting them, reading request bodies and buffering responses.

pub(crate) mod accept;
pub(crate) mod activity;
pub(crate) mod body;
pub(crate) mod coalescer;
pub(crate) mod inbox;
pub(crate) mod outbox;
mod pacer;
pub(crate) mod peer;
mod placement;
pub(crate) mod rare;
mod slots;
pub(crate) mod streams;
pub(crate) mod unread;
pub(crate) mod wrong_clocks;
