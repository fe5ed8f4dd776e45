//! Flags for backups in an S3-compatible store. No flag takes a secret, since other users can read
//! a command line.

use anyhow::Context as _;
use caravel_server::backups::s3::{Lookup, S3Config};
use std::path::PathBuf;
use std::time::Duration;

#[derive(clap::Args, Debug, Clone)]
pub struct S3Args {
    /// S3 bucket for snapshots. A server uploads its automatic snapshots there.
    #[arg(long, env = "CARAVEL_S3_BUCKET", value_name = "NAME")]
    s3_bucket: Option<String>,
    /// URL of the S3 service; https unless it starts with http://. Default: Amazon S3 in --s3-region.
    #[arg(long, env = "CARAVEL_S3_ENDPOINT", value_name = "URL")]
    s3_endpoint: Option<String>,
    /// Folder in the S3 bucket.
    #[arg(long, env = "CARAVEL_S3_FOLDER", value_name = "PREFIX")]
    s3_folder: Option<String>,
    /// Region of the S3 bucket.
    #[arg(
        long,
        env = "CARAVEL_S3_REGION",
        default_value = "us-east-1",
        value_name = "NAME"
    )]
    s3_region: String,
    /// S3 credentials in the format of ~/.aws/credentials. Default: the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    #[arg(long, env = "CARAVEL_S3_CREDENTIALS_FILE", value_name = "FILE")]
    s3_credentials_file: Option<PathBuf>,
    /// CA certificates of the S3 endpoint, in PEM. Default: the system's.
    #[arg(long, env = "CARAVEL_S3_ENDPOINT_CA", value_name = "FILE")]
    s3_endpoint_ca: Option<PathBuf>,
    /// Do not verify the certificate of the S3 endpoint.
    #[arg(long, env = "CARAVEL_S3_SKIP_SSL_VERIFY")]
    s3_skip_ssl_verify: bool,
    /// S3 addressing style: virtual-hosted (dns) or path. auto is dns for Amazon S3 only.
    #[arg(long, env = "CARAVEL_S3_BUCKET_LOOKUP_TYPE", value_enum, default_value_t = LookupType::Auto, value_name = "TYPE")]
    s3_bucket_lookup_type: LookupType,
    /// Number of automatic snapshots of each server to keep in S3. 0 keeps all.
    #[arg(
        long,
        env = "CARAVEL_S3_RETENTION",
        default_value_t = 5,
        value_name = "COUNT"
    )]
    s3_retention: usize,
    /// Time limit of each S3 request, including its transfer.
    #[arg(long, env = "CARAVEL_S3_TIMEOUT", default_value = "5m", value_parser = crate::cli::duration::parse, value_name = "TIME")]
    s3_timeout: Duration,
}

#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum LookupType {
    Auto,
    Dns,
    Path,
}

impl S3Args {
    /// Returns `None` if `--s3-bucket` is not set.
    pub fn into_config(self) -> anyhow::Result<Option<S3Config>> {
        let Some(bucket) = self.s3_bucket else {
            anyhow::ensure!(
                self.s3_endpoint.is_none()
                    && self.s3_folder.is_none()
                    && self.s3_credentials_file.is_none(),
                "the S3 settings need --s3-bucket"
            );
            return Ok(None);
        };
        let endpoint = match self.s3_endpoint {
            Some(url) if url.contains("://") => url,
            Some(host) => format!("https://{host}"),
            None => format!("https://s3.{}.amazonaws.com", self.s3_region),
        };
        let config = S3Config {
            endpoint: endpoint.parse().context("--s3-endpoint is not a URL")?,
            bucket,
            folder: self.s3_folder.unwrap_or_default().trim_matches('/').into(),
            region: self.s3_region,
            lookup: match self.s3_bucket_lookup_type {
                LookupType::Auto => Lookup::Auto,
                LookupType::Dns => Lookup::Dns,
                LookupType::Path => Lookup::Path,
            },
            ca_file: self.s3_endpoint_ca,
            skip_verify: self.s3_skip_ssl_verify,
            credentials_file: self.s3_credentials_file,
            retention: self.s3_retention,
            timeout: self.s3_timeout,
        };
        config.check()?;
        Ok(Some(config))
    }

    /// Returns the S3 settings for a `caravel snapshot` command, or `None` without `--s3`.
    pub fn if_selected(self, has_s3_flag: bool) -> anyhow::Result<Option<S3Config>> {
        if !has_s3_flag {
            return Ok(None);
        }
        let config = self.into_config()?;
        let config =
            config.context("--s3 needs --s3-bucket, or s3-bucket in the configuration file")?;
        Ok(Some(config))
    }
}

/// Chooses between local files and S3.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "S3")]
pub struct Location {
    /// Use the S3 bucket that the --s3-* flags or the configuration file name.
    #[arg(long)]
    s3: bool,
    #[command(flatten)]
    settings: S3Args,
}

impl Location {
    /// Returns `None` if the command uses local files.
    pub fn into_config(self) -> anyhow::Result<Option<S3Config>> {
        if !self.s3 && self.settings.s3_bucket.is_some() {
            eprintln!("warning: the S3 bucket is not used without --s3");
        }
        self.settings.if_selected(self.s3)
    }
}
