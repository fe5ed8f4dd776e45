//! `caravel server --cluster-reset`: makes a stopped server a cluster of one, and exits.

use crate::cli::ServerArgs;
use caravel_server::reset::{self, Reset};
use std::process::ExitCode;

pub async fn run(mut args: ServerArgs) -> anyhow::Result<ExitCode> {
    // A reset joins no cluster, so the join settings of the first start are ignored. Their token
    // file may no longer exist.
    args.join.clear();
    let config = crate::daemons::server::config(args)?;
    match caravel_host::spawn_blocking(move || reset::run(&config)).await? {
        Reset::NotNeeded => println!("this server is already the only member of its cluster"),
        Reset::Done { kept, old } => {
            println!(
                "this server is now a cluster of one, with {} objects as of revision {}",
                kept.objects, kept.revision
            );
            if let Some(old) = old {
                println!("the old datastore is now {}", old.display());
            }
        }
    }
    println!(
        "start this server without --cluster-reset. For each other server, move its data directory away and run the command that `caravel member add` prints"
    );
    Ok(ExitCode::SUCCESS)
}
