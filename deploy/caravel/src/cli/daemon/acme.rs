//! Flags for automatic certificates through ACME. No CA is contacted unless `--acme-directory`
//! names one.

use anyhow::Context as _;
use caravel_server::{AcmeConfig, AcmeExternalAccount};
use std::path::PathBuf;

#[derive(clap::Args, Debug, Clone)]
pub struct AcmeArgs {
    /// ACME CA for Ingresses and Gateways with the annotation caravel.io/acme: letsencrypt, letsencrypt-staging or the URL of a directory. Setting it accepts the CA's terms of service. Use the same ACME settings on all servers.
    #[arg(long, env = "CARAVEL_ACME_DIRECTORY", value_name = "URL")]
    acme_directory: Option<String>,
    /// Contact address of the ACME account.
    #[arg(long, env = "CARAVEL_ACME_EMAIL", value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// CA certificates of a private ACME directory, in PEM. The system's are trusted too.
    #[arg(long, env = "CARAVEL_ACME_CA_FILE", value_name = "FILE")]
    acme_ca_file: Option<PathBuf>,
    /// Key ID for an ACME CA that requires external account binding.
    #[arg(long, env = "CARAVEL_ACME_EAB_KEY_ID", value_name = "ID")]
    acme_eab_key_id: Option<String>,
    /// File with the HMAC key for external account binding, in base64url.
    #[arg(long, env = "CARAVEL_ACME_EAB_KEY_FILE", value_name = "FILE")]
    acme_eab_key_file: Option<PathBuf>,
    /// Certificate profile of the ACME CA, such as shortlived. Default: the CA's.
    #[arg(long, env = "CARAVEL_ACME_PROFILE", value_name = "NAME")]
    acme_profile: Option<String>,
    /// Number of ACME orders that one namespace may place in 3 hours, from 1 to 1000.
    #[arg(long, env = "CARAVEL_ACME_NAMESPACE_ORDERS", value_name = "COUNT", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1000))]
    acme_namespace_orders: u16,
    /// Number of new ACME certificates that one namespace may get under one domain in a week, from 1 to 1000. Renewals do not count.
    #[arg(long, env = "CARAVEL_ACME_NAMESPACE_CERTIFICATES", value_name = "COUNT", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
    acme_namespace_certificates: u16,
}

impl AcmeArgs {
    /// Returns `None` if `--acme-directory` is not set.
    pub fn into_config(self) -> anyhow::Result<Option<AcmeConfig>> {
        let external_account = match (self.acme_eab_key_id, self.acme_eab_key_file) {
            (Some(key_id), Some(key_file)) => Some(AcmeExternalAccount { key_id, key_file }),
            (None, None) => None,
            _ => anyhow::bail!("acme-eab-key-id and acme-eab-key-file need each other"),
        };
        let directory = match self.acme_directory.as_deref() {
            Some("letsencrypt") => "https://acme-v02.api.letsencrypt.org/directory",
            Some("letsencrypt-staging") => "https://acme-staging-v02.api.letsencrypt.org/directory",
            Some(url) => url,
            None => {
                anyhow::ensure!(
                    self.acme_email.is_none()
                        && self.acme_ca_file.is_none()
                        && self.acme_profile.is_none()
                        && external_account.is_none(),
                    "the ACME settings need acme-directory, such as letsencrypt"
                );
                return Ok(None);
            }
        };
        let config = AcmeConfig {
            directory: directory
                .parse()
                .context("acme-directory must be letsencrypt, letsencrypt-staging or a URL")?,
            email: self.acme_email,
            ca_file: self.acme_ca_file,
            external_account,
            profile: self.acme_profile,
            max_orders: self.acme_namespace_orders.into(),
            max_certificates: self.acme_namespace_certificates.into(),
        };
        config.check()?;
        Ok(Some(config))
    }
}
