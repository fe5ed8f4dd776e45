//! The settings of an image store that cannot change while it is open.

use std::path::PathBuf;

use crate::pull::credentials::provider::Providers;
use crate::unpack::layer::Limits;

#[derive(Clone, Debug, Default)]
pub struct Settings {
    pub limits: Limits,
    /// If set, a registry that has mirrors is never contacted itself.
    pub disable_default_endpoint: bool,
    pub providers: Providers,
    /// Candidates for the node-wide Docker configuration. The first that can be read is used.
    pub docker_configs: Vec<PathBuf>,
}
