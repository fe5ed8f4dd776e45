//! What CSI drivers and device plugins have in common: finding them, calling them, and remembering what they were asked.

pub(crate) mod authority;
mod locks;
pub(crate) mod record;
pub(crate) mod registry;
pub(crate) mod socket;

pub(crate) use locks::Locks;

/// Of CSI and DRA drivers. The name becomes part of paths.
pub(crate) fn is_driver_name(name: &str) -> bool {
    name.len() <= 63 && caravel_api::names::dns_subdomain(&name.to_ascii_lowercase()).is_empty()
}
