//! Flags for authentication by an OIDC provider.

use caravel_server::AuthenticationSettings;

#[derive(clap::Args, Debug, Clone)]
pub struct SignInArgs {}

impl SignInArgs {
    pub fn into_settings(self) -> anyhow::Result<AuthenticationSettings> {
        Ok(AuthenticationSettings::default())
    }
}
