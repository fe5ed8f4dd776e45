//! The state of connections, request bodies and buffered responses, and the pools that limit them. [`crate::transport::listener`] accepts connections.

pub(crate) mod activity;
pub(crate) mod body;
pub(crate) mod coalescer;
pub(crate) mod holder;
pub(crate) mod inbox;
pub(crate) mod keyed;
pub(crate) mod outbox;
pub(crate) mod pacer;
pub(crate) mod peer;
pub(crate) mod placement;
pub(crate) mod rare;
pub(crate) mod retry_after;
pub(crate) mod slots;
pub(crate) mod spawn;
pub(crate) mod streams;
pub(crate) mod unread;
pub(crate) mod wrong_clocks;
