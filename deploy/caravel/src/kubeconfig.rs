//! `caravel kubeconfig`: the administrator's kubeconfig, to be used here or elsewhere.

use crate::cli::AdminArgs;
use anyhow::Context as _;
use caravel_client::Kubeconfig;

#[derive(clap::Args, Debug)]
pub struct KubeconfigArgs {
    #[command(flatten)]
    pub admin: AdminArgs,
    /// API server URL to put in the printed kubeconfig. Default: unchanged.
    #[arg(long)]
    pub server: Option<String>,
}

pub async fn run(args: &KubeconfigArgs) -> anyhow::Result<()> {
    let path = &args.admin.kubeconfig;
    let text = caravel_yaml::read_file(path)
        .with_context(|| format!("read {} (run this on a server)", path.display()))?;
    match &args.server {
        None => print!("{text}"),
        Some(server) => {
            let mut kubeconfig = Kubeconfig::parse(&text)?;
            kubeconfig.server.clone_from(server);
            print!("{}", kubeconfig.to_yaml()?);
        }
    }
    Ok(())
}
