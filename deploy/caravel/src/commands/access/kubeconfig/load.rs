//! Loads the kubeconfig of a command. If the user named no file, `config_file::defaults` has
//! already put a default path into the arguments.

use crate::cli::AdminArgs;
use anyhow::{Context as _, anyhow, ensure};
use caravel_client::Kubeconfig;
use caravel_client::kubeconfig::{Files, KubeconfigError};

pub fn files(admin: &AdminArgs) -> anyhow::Result<Files> {
    Files::read(&admin.kubeconfig, admin.context.as_deref()).map_err(|error| match error {
        KubeconfigError::Read(..) => anyhow!(
            "{error}; run this as root on a server, pass --kubeconfig, or create ~/.kube/config"
        ),
        KubeconfigError::Invalid(..) => error.into(),
        _ => anyhow!("{}: {error}", admin.kubeconfig.display()),
    })
}

/// The selected context with its credentials.
pub fn context(admin: &AdminArgs) -> anyhow::Result<Kubeconfig> {
    let kubeconfig = files(admin)?.authenticate();
    kubeconfig.with_context(|| admin.kubeconfig.display().to_string())
}

/// As [`context`], for commands that verify the cluster's certificates.
pub fn with_ca(admin: &AdminArgs) -> anyhow::Result<Kubeconfig> {
    let kubeconfig = context(admin)?;
    ensure!(
        !kubeconfig.ca.is_empty(),
        "{}: this command needs the cluster's CA: set certificate-authority in the kubeconfig",
        admin.kubeconfig.display()
    );
    Ok(kubeconfig)
}

/// Reloads the kubeconfig to renew a long-running command's credentials. Fails if the user or
/// server has changed, so that `kubectl config use-context` cannot move the command to another
/// cluster.
pub fn reload(admin: &AdminArgs, first: &Kubeconfig) -> anyhow::Result<Kubeconfig> {
    let current = context(admin)?;
    ensure!(
        current.user == first.user && current.server == first.server,
        "the kubeconfig's context has changed; start the command again"
    );
    Ok(current)
}
