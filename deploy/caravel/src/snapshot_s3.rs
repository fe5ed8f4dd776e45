//! Flags for backups in an S3-compatible store.

use caravel_server::backups::S3Config;

#[derive(clap::Args, Debug, Clone)]
pub struct S3Args {}

impl S3Args {
    pub fn into_config(self) -> anyhow::Result<Option<S3Config>> {
        Ok(None)
    }
}
