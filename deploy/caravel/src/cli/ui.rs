//! The arguments of `caravel ui`.

use super::AdminArgs;

#[derive(clap::Args, Debug)]
pub struct UiArgs {
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Port to listen on, at 127.0.0.1. Default: a free one.
    #[arg(long)]
    pub port: Option<u16>,
    /// Print the link without opening a browser.
    #[arg(long)]
    pub no_browser: bool,
}
