//! Accepts TLS connections, within a limit for each client.

#[cfg(test)]
mod auth_tests;
pub(crate) mod listener;
pub(crate) mod pool;
pub(crate) mod tls;
