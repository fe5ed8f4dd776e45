//! Registry credentials and where they come from: pull secrets, the node's Docker configuration, credential provider plugins.

pub(crate) mod keyring;
pub(crate) mod provider;
mod provider_config;

pub(crate) use keyring::{Credential, Login};

#[cfg(test)]
mod tests;
