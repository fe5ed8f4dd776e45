//! The subcommands of `caravel datastore`, and the parser of `--datastore-quota`.

use super::ServerArgs;
use caravel_api::Quantity;
use clap::Subcommand;

// The heading under which `--help` lists the server's flags.
const SERVER_FLAGS: &str =
    "Server flags (rarely needed: they are read from the configuration file)";
/// The quota must fit the built-in objects and a few objects of the maximum size.
const MIN_QUOTA: u64 = 8 << 20;

#[derive(Subcommand, Debug)]
pub enum DatastoreCommand {
    /// List the size of each resource in each namespace, or the objects of one resource, the largest first.
    #[command(mut_args(hide_server_flag))]
    List {
        /// Resource in the plural and with its API group, such as configmaps or deployments.apps.
        resource: Option<String>,
        /// Namespace of the objects.
        #[arg(long, short)]
        namespace: Option<String>,
        #[command(flatten, next_help_heading = SERVER_FLAGS)]
        server: Box<ServerArgs>,
    },
    /// Delete objects, regardless of finalizers. With several servers this needs --cluster-reset, and the others must then rejoin.
    #[command(mut_args(hide_server_flag))]
    Delete {
        /// Resource in the plural and with its API group, such as configmaps or deployments.apps.
        resource: String,
        /// Names of the objects.
        #[arg(required_unless_present = "all")]
        names: Vec<String>,
        /// Namespace of the objects.
        #[arg(long, short)]
        namespace: Option<String>,
        /// Delete all objects of the resource in the namespace.
        #[arg(long, conflicts_with = "names")]
        all: bool,
        #[command(flatten, next_help_heading = SERVER_FLAGS)]
        server: Box<ServerArgs>,
    },
    /// Keep the readable part of a damaged log or journal, and list the lost writes. With several servers this needs --cluster-reset.
    #[command(mut_args(hide_server_flag))]
    Salvage {
        #[command(flatten, next_help_heading = SERVER_FLAGS)]
        server: Box<ServerArgs>,
    },
}

// Hides the server's flags from `-h`. They are the only flags that have a heading.
fn hide_server_flag(arg: clap::Arg) -> clap::Arg {
    let is_server_flag = arg.get_help_heading().is_some();
    arg.hide_short_help(is_server_flag)
}

pub(super) fn quota(text: &str) -> Result<u64, &'static str> {
    let quantity = Quantity::parse(text).ok();
    let bytes = quantity.and_then(|quantity| u64::try_from(quantity.value()).ok());
    bytes
        .filter(|bytes| *bytes >= MIN_QUOTA)
        .ok_or("expected a size of at least 8Mi")
}
