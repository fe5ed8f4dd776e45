//! The flags that select a kubeconfig, and the arguments of `caravel kubeconfig`.

use clap::builder::{NonEmptyStringValueParser, OsStringValueParser, TypedValueParser as _};
use std::path::PathBuf;

#[derive(clap::Args, Debug, Clone)]
pub struct AdminArgs {
    /// Kubeconfig file, or several separated by colons, which are merged as by kubectl. Without it, root on a server uses that
    /// server's file, and everybody else ~/.kube/config.
    #[arg(
        long,
        env = "KUBECONFIG",
        default_value = "/etc/caravel/kubeconfig.yaml",
        // An empty `KUBECONFIG` must count as unset, but clap's parser for paths would refuse it.
        value_parser = OsStringValueParser::new().map(PathBuf::from)
    )]
    pub kubeconfig: PathBuf,
    /// Context of the kubeconfig to use instead of the current one. With it, ~/.kube/config comes before a server's file.
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
}

#[derive(clap::Args, Debug)]
pub struct KubeconfigArgs {
    #[command(flatten)]
    pub admin: AdminArgs,
    /// API server URL to put in the printed kubeconfig. Default: unchanged.
    #[arg(long)]
    pub server: Option<String>,
    /// Print a kubeconfig for this user, with a new client certificate. Only a CA rotation revokes it; to withdraw access sooner, remove the user's RBAC bindings.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub user: Option<String>,
    /// Group of the user. May be repeated.
    #[arg(long, requires = "user", value_parser = NonEmptyStringValueParser::new())]
    pub group: Vec<String>,
    /// Lifetime of the user's certificate, from 10m to 365d.
    #[arg(long, requires = "user", value_name = "DURATION", default_value = "8h", value_parser = lifetime)]
    pub ttl: i32,
}

/// Parses a certificate's lifetime into seconds.
fn lifetime(text: &str) -> Result<i32, String> {
    let lifetime = crate::cli::duration::parse(text).map_err(|error| error.to_string())?;
    let seconds = i32::try_from(lifetime.as_secs()).ok();
    let seconds = seconds.filter(|seconds| (600..=365 * 24 * 3600).contains(seconds));
    seconds.ok_or_else(|| "must be between 10m and 8760h".to_owned())
}

// Parses the value of `--write-kubeconfig-mode`.
pub(super) fn mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok();
    mode.filter(|mode| *mode <= 0o777)
        .ok_or("expected an octal mode, such as 0644")
}

// Parses the value of `--write-kubeconfig-group`: a Unix group's ID or name.
pub(super) fn group(text: &str) -> Result<u32, String> {
    if let Ok(id) = text.parse() {
        return Ok(id);
    }
    let group = nix::unistd::Group::from_name(text).map_err(|error| error.to_string())?;
    let group = group.ok_or("this machine has no such group")?;
    Ok(group.gid.as_raw())
}
