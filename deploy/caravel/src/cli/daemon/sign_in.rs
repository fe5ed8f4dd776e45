//! Flags for authentication by OIDC providers. The `--oidc-*` flags and `--authentication-config`
//! are those of kube-apiserver.

use anyhow::{Context as _, bail, ensure};
use caravel_auth::oidc::OidcFlags;
use caravel_server::{AUTHENTICATION_COPY, AuthenticationSettings};
use std::path::{Path, PathBuf};

#[derive(clap::Args, Debug, Clone)]
pub struct SignInArgs {
    /// AuthenticationConfiguration file with OIDC providers, reloaded when it changes. Excludes the --oidc-* flags.
    #[arg(long, env = "CARAVEL_AUTHENTICATION_CONFIG", value_name = "FILE")]
    authentication_config: Option<PathBuf>,
    #[command(flatten)]
    oidc: OidcArgs,
    /// File with the OIDC client secret for the web UI's sign-in. With several issuers, repeat it as ISSUER=FILE. Default: a public client.
    #[arg(long, env = "CARAVEL_UI_OIDC_CLIENT_SECRET_FILE", value_name = "FILE")]
    ui_oidc_client_secret_file: Vec<String>,
    /// Scopes that the web UI requests besides openid. Default: those of email, profile, groups and offline_access that the provider supports.
    #[arg(
        long,
        env = "CARAVEL_UI_OIDC_SCOPES",
        value_name = "SCOPES",
        value_delimiter = ','
    )]
    ui_oidc_scopes: Vec<String>,
    /// Send prompt=consent at the web UI's sign-in. Some providers issue a refresh token only then.
    #[arg(long, env = "CARAVEL_UI_OIDC_PROMPT_CONSENT")]
    ui_oidc_prompt_consent: bool,
}

#[derive(clap::Args, Debug, Clone, Default, PartialEq)]
struct OidcArgs {
    /// URL of the OIDC provider. It must be https and equal the tokens' iss claim.
    #[arg(long, env = "CARAVEL_OIDC_ISSUER_URL", value_name = "URL")]
    oidc_issuer_url: Option<String>,
    /// Client ID that ID tokens must be issued for.
    #[arg(long, env = "CARAVEL_OIDC_CLIENT_ID", value_name = "ID")]
    oidc_client_id: Option<String>,
    /// CA certificates that verify the OIDC provider. Default: the system's.
    #[arg(long, env = "CARAVEL_OIDC_CA_FILE", value_name = "FILE")]
    oidc_ca_file: Option<PathBuf>,
    /// Claim that holds the user name. Default: sub.
    #[arg(long, env = "CARAVEL_OIDC_USERNAME_CLAIM", value_name = "CLAIM")]
    oidc_username_claim: Option<String>,
    /// Prefix of user names, or - for none. Default: the issuer URL and #, unless the claim is email.
    #[arg(long, env = "CARAVEL_OIDC_USERNAME_PREFIX", value_name = "PREFIX")]
    oidc_username_prefix: Option<String>,
    /// Claim that holds the user's groups, as a string or a list of strings.
    #[arg(long, env = "CARAVEL_OIDC_GROUPS_CLAIM", value_name = "CLAIM")]
    oidc_groups_claim: Option<String>,
    /// Prefix of group names.
    #[arg(long, env = "CARAVEL_OIDC_GROUPS_PREFIX", value_name = "PREFIX")]
    oidc_groups_prefix: Option<String>,
    /// Accepted signature algorithms: RS, PS or ES with 256, 384 or 512. Default: RS256.
    #[arg(
        long,
        env = "CARAVEL_OIDC_SIGNING_ALGS",
        value_name = "ALGS",
        value_delimiter = ','
    )]
    oidc_signing_algs: Vec<String>,
    /// Claim that an ID token must have, with its value. May be repeated.
    #[arg(long, env = "CARAVEL_OIDC_REQUIRED_CLAIM", value_name = "CLAIM=VALUE", value_parser = pair)]
    oidc_required_claim: Vec<(String, String)>,
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (claim, value) = text.split_once('=').ok_or("expected CLAIM=VALUE")?;
    Ok((claim.trim().to_owned(), value.trim().to_owned()))
}

fn read(path: &Path, what: &str) -> anyhow::Result<String> {
    let text = caravel_yaml::read_file(path);
    let text = text.with_context(|| format!("read the {what} {}", path.display()))?;
    ensure!(
        !text.trim().is_empty(),
        "the {what} {} is empty",
        path.display()
    );
    Ok(text)
}

impl SignInArgs {
    /// `data_dir` is the server's data directory.
    pub fn into_settings(self, data_dir: &Path) -> anyhow::Result<AuthenticationSettings> {
        let has_oidc_flags = self.oidc != OidcArgs::default();
        let mut settings = match (self.authentication_config, has_oidc_flags) {
            (Some(_), true) => {
                bail!("authentication-config file and oidc-* flags are mutually exclusive")
            }
            (Some(path), false) => {
                AuthenticationSettings::from_file(&path, &data_dir.join(AUTHENTICATION_COPY))?
            }
            (None, true) => AuthenticationSettings::from_flags(self.oidc.into_flags()?)?,
            (None, false) => AuthenticationSettings::default(),
        };
        settings.scopes = self.ui_oidc_scopes;
        settings.prompt_consent = self.ui_oidc_prompt_consent;
        for given in &self.ui_oidc_client_secret_file {
            let (issuer, file) = match given.split_once('=') {
                Some((issuer, file)) if issuer.starts_with("https://") => (Some(issuer), file),
                _ => (None, given.as_str()),
            };
            let secret = read(Path::new(file), "OIDC client secret")?;
            let added = settings.add_client_secret(issuer, secret.trim());
            added.context("--ui-oidc-client-secret-file")?;
        }
        Ok(settings)
    }
}

impl OidcArgs {
    fn into_flags(self) -> anyhow::Result<OidcFlags> {
        let (Some(issuer_url), Some(client_id)) = (self.oidc_issuer_url, self.oidc_client_id)
        else {
            bail!(
                "oidc-issuer-url and oidc-client-id must be specified together when any oidc-* flags are set"
            );
        };
        let ca = self.oidc_ca_file.map(|path| read(&path, "OIDC CA file"));
        Ok(OidcFlags {
            issuer_url,
            client_id,
            ca: ca.transpose()?.unwrap_or_default(),
            username_claim: self.oidc_username_claim.unwrap_or_else(|| "sub".into()),
            username_prefix: self.oidc_username_prefix.unwrap_or_default(),
            groups_claim: self.oidc_groups_claim.unwrap_or_default(),
            groups_prefix: self.oidc_groups_prefix.unwrap_or_default(),
            signing_algs: match self.oidc_signing_algs.is_empty() {
                true => vec!["RS256".to_owned()],
                false => self.oidc_signing_algs,
            },
            required_claims: self.oidc_required_claim,
        })
    }
}
