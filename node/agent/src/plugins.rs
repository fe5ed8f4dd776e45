//! What CSI drivers and device plugins have in common: finding them, calling them, and remembering what they were asked.

mod authority;
mod locks;
pub(crate) mod record;
pub(crate) mod registry;
pub(crate) mod socket;

pub(crate) use locks::Locks;
