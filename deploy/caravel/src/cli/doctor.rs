//! The flags of `caravel doctor`.

use super::{AdminArgs, Output};
use clap::Args;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct DoctorArgs {
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    pub output: Output,
    /// Show only the predicted impact of a failure of this machine, or of each machine.
    #[arg(long, value_name = "MACHINE", num_args = 0..=1, default_missing_value = "", conflicts_with_all = ["bundle", "network"])]
    pub what_if: Option<String>,
    /// Leave out the findings with these codes, such as `no-backup`. The annotation caravel.io/silence does that for one object.
    #[arg(
        long,
        value_name = "CODE",
        value_delimiter = ',',
        conflicts_with = "what_if"
    )]
    pub silence: Vec<String>,
    /// Also write a support bundle to this file, with secrets redacted.
    #[arg(long, value_name = "FILE.tar.gz")]
    pub bundle: Option<PathBuf>,
    /// Also test every pair of nodes, DNS and a Service from pods, in a temporary namespace.
    #[arg(long)]
    pub network: bool,
    /// Image of those pods. It needs busybox's sh, httpd, wget, ping and timeout.
    #[arg(long, default_value = "busybox:1.36", requires = "network")]
    pub image: String,
}
