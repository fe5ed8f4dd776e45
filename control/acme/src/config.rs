//! The ACME settings: the CA, the account, and each namespace's share of the CA's rate limits.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use caravel_http::{Roots, Tls, describe};
use instant_acme::ExternalAccountKey;
use url::Url;

#[derive(Clone, Debug)]
pub struct Config {
    /// The URL of the CA's ACME directory.
    pub directory: Url,
    pub email: Option<String>,
    /// A PEM file of CAs that are trusted, besides the system's, for connections to the directory.
    pub ca_file: Option<PathBuf>,
    pub external_account: Option<ExternalAccount>,
    pub profile: Option<String>,
    /// The most orders that one namespace may place in three hours.
    pub max_orders: usize,
    /// The most new certificates that one namespace may get under one domain in a week. Renewals do not count.
    pub max_certificates: usize,
}

/// The credentials for external account binding (EAB), which some CAs require for registration.
#[derive(Clone, Debug)]
pub struct ExternalAccount {
    pub key_id: String,
    /// The file that holds the HMAC key, in base64url.
    pub key_file: PathBuf,
}

/// The name of an invalid setting, and what is wrong with it.
#[derive(Debug, thiserror::Error)]
#[error("{0}: {1}")]
pub struct ConfigError(&'static str, String);

fn read(flag: &'static str, path: &Path) -> Result<Vec<u8>, ConfigError> {
    let to_config_error = |error| ConfigError(flag, format!("read {}: {error}", path.display()));
    std::fs::read(path).map_err(to_config_error)
}

impl Config {
    /// # Errors
    /// A setting is invalid in a way that can be detected without contacting the CA.
    pub fn check(&self) -> Result<(), ConfigError> {
        let url = &self.directory;
        if url.scheme() != "https" || !url.username().is_empty() || url.password().is_some() {
            let why = "must start with https://, and hold no login";
            return Err(ConfigError("acme-directory", why.to_owned()));
        }
        if let Some(email) = self.email.as_ref().filter(|email| !is_email(email)) {
            let why = format!("{email:?} is not an email address");
            return Err(ConfigError("acme-email", why));
        }
        self.external_key()?;
        self.client().map(drop)
    }

    /// The most hosts in one certificate, following Let's Encrypt's limits. Its profiles
    /// `shortlived` and `tlsserver` allow fewer hosts. That lower limit is not applied to other
    /// CAs, whose profiles of the same name may allow more.
    pub(crate) fn max_hosts(&self) -> usize {
        let host = self.directory.host_str().unwrap_or_default();
        match self.profile.as_deref() {
            Some("shortlived" | "tlsserver") if host.ends_with(".letsencrypt.org") => 25,
            _ => 100,
        }
    }

    pub(crate) fn client(&self) -> Result<reqwest::Client, ConfigError> {
        const FLAG: &str = "acme-ca-file";
        let roots = match &self.ca_file {
            Some(path) => Roots::SystemAnd(read(FLAG, path)?),
            None => Roots::System,
        };
        let tls = Tls {
            roots,
            ..Tls::default()
        };
        let builder =
            caravel_http::client(&tls).map_err(|error| ConfigError(FLAG, describe(&error)))?;
        let client = builder.https_only(true).build();
        client.map_err(|error| ConfigError(FLAG, describe(&error)))
    }

    pub(crate) fn external_key(&self) -> Result<Option<ExternalAccountKey>, ConfigError> {
        const FLAG: &str = "acme-eab-key-file";
        let Some(account) = &self.external_account else {
            return Ok(None);
        };
        // Some CAs show the key in standard base64.
        let text = String::from_utf8_lossy(&read(FLAG, &account.key_file)?)
            .replace('+', "-")
            .replace('/', "_");
        match BASE64_URL_SAFE_NO_PAD.decode(text.trim().trim_end_matches('=')) {
            Ok(key) if !key.is_empty() => {
                Ok(Some(ExternalAccountKey::new(account.key_id.clone(), &key)))
            }
            _ => Err(ConfigError(
                FLAG,
                "must hold the HMAC key in base64url".into(),
            )),
        }
    }
}

fn is_email(text: &str) -> bool {
    let parts = text.split_once('@');
    parts.is_some_and(|(user, domain)| !user.is_empty() && !domain.is_empty())
        && !text.contains([' ', ',', ':'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::config;

    #[test]
    fn the_profile_limits_the_hosts() {
        let lets_encrypt = instant_acme::LetsEncrypt::Production.url();
        for (directory, profile, expected) in [
            (lets_encrypt, None, 100),
            (lets_encrypt, Some("classic"), 100),
            (lets_encrypt, Some("shortlived"), 25),
            (lets_encrypt, Some("tlsserver"), 25),
            ("https://ca.test", Some("shortlived"), 100),
        ] {
            let config = Config {
                directory: directory.parse().unwrap(),
                profile: profile.map(str::to_owned),
                ..config()
            };
            assert_eq!(config.max_hosts(), expected, "{directory} {profile:?}");
        }
    }

    #[test]
    fn an_error_names_the_invalid_setting() {
        let unrelated_file = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml"));
        let external = |key_file| {
            Some(ExternalAccount {
                key_id: "id".into(),
                key_file,
            })
        };
        #[rustfmt::skip] // a table
        let cases = [
            (Config { directory: "http://ca.test".parse().unwrap(), ..config() }, "acme-directory: must start"),
            (Config { directory: "https://a:b@ca.test".parse().unwrap(), ..config() }, "acme-directory: must start"),
            (Config { email: Some("mailto:a@b.test".into()), ..config() }, "acme-email: "),
            (Config { ca_file: Some("/absent".into()), ..config() }, "acme-ca-file: read /absent"),
            (Config { ca_file: Some(unrelated_file.clone()), ..config() }, "acme-ca-file: the CA bundle holds no"),
            (Config { external_account: external(unrelated_file), ..config() }, "acme-eab-key-file: must hold"),
        ];
        for (config, expected) in cases {
            let error = config.check().unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
        config().check().unwrap();
    }
}
