//! `caravel datastore`: lists and deletes the objects of a stopped server, and salvages a datastore
//! whose Raft log is damaged.

use crate::cli::{DatastoreCommand, ServerArgs};
use caravel_server::ServerConfig;
use caravel_server::salvage;
use caravel_server::stored_objects::{self, Selection, StoredObject};
use caravel_store::backup::Loss;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

pub async fn run(command: DatastoreCommand) -> anyhow::Result<ExitCode> {
    caravel_host::spawn_blocking(move || execute(command)).await?;
    Ok(ExitCode::SUCCESS)
}

fn execute(command: DatastoreCommand) -> anyhow::Result<()> {
    match command {
        DatastoreCommand::List {
            resource,
            namespace,
            server,
        } => {
            let matches = |wanted: &Option<String>, found: &str| {
                wanted.as_ref().is_none_or(|wanted| wanted == found)
            };
            let config = server_config(*server)?;
            let objects = stored_objects::list(&config)?.filter(|object| {
                matches(&resource, &object.resource) && matches(&namespace, &object.name.namespace)
            });
            print_table(objects, resource.is_some());
        }
        DatastoreCommand::Delete {
            resource,
            names,
            namespace,
            server,
            ..
        } => {
            let may_reset = server.cluster_reset;
            let selection = Selection {
                resource,
                namespace,
                names,
            };
            let deleted = stored_objects::delete(&server_config(*server)?, &selection, may_reset)?;
            println!(
                "deleted {} {} ({} KiB)",
                deleted.objects,
                selection.resource,
                deleted.bytes >> 10
            );
            print_next_steps(deleted.old, may_reset);
        }
        DatastoreCommand::Salvage { server } => {
            let may_reset = server.cluster_reset;
            let Some(salvaged) = salvage::run(&server_config(*server)?, may_reset)? else {
                println!("the datastore is not damaged, so nothing was changed");
                return Ok(());
            };
            println!(
                "the datastore was damaged: {}",
                salvaged.damage.replace(char::is_control, " ")
            );
            println!(
                "kept {} objects, with every change up to revision {}",
                salvaged.objects, salvaged.loss.revision
            );
            print_loss(&salvaged.loss);
            print_next_steps(salvaged.old, may_reset);
        }
    }
    Ok(())
}

/// Prints the writes that a salvage could not keep.
fn print_loss(loss: &Loss) {
    let first = loss.revision + 1;
    match loss.entries {
        0 if loss.is_exact => println!("no write was lost"),
        0 => {}
        entries => println!(
            "lost log entries: {entries}, with the changes from revision {first} on; unreadable among them, so that their keys are unknown: {}",
            loss.unreadable
        ),
    }
    // The guard file records the end of the log outside the database.
    if !loss.is_exact {
        println!(
            "the end of the log is unknown without its guard file, so later entries may be lost"
        );
    }
    for key in &loss.keys {
        println!("lost a write to {}", key.escape_debug());
    }
    // Some changes of the lost entries may have reached the stored objects. `ahead` lists the
    // objects that are known to have such a change.
    if loss.is_partial {
        println!(
            "objects were being written, so some of the lost changes, also deletions, may have taken effect"
        );
    }
    for key in &loss.ahead {
        println!("kept a later version of {}", key.escape_debug());
    }
}

/// `old` is the directory that the previous datastore was moved to, if any.
fn print_next_steps(old: Option<PathBuf>, may_reset: bool) {
    if let Some(old) = old {
        println!("the old datastore is now {}", old.display());
    }
    if may_reset {
        println!(
            "start this server. For each other server, move its data directory away and run the command that `caravel member add` prints"
        );
    }
}

fn server_config(mut args: ServerArgs) -> anyhow::Result<ServerConfig> {
    // These commands join no cluster, so the join settings of the first start are ignored. Their
    // token file may no longer exist.
    args.join.clear();
    crate::daemons::server::config(args)
}

/// Prints the size of each object if `by_name` is set, and otherwise the total of each resource in
/// each namespace.
fn print_table(objects: impl Iterator<Item = StoredObject>, by_name: bool) {
    let mut sums = BTreeMap::<_, (u64, usize)>::new();
    for object in objects {
        let subject = if by_name {
            object.name.name
        } else {
            object.resource
        };
        let (bytes, count) = sums.entry((object.name.namespace, subject)).or_default();
        *bytes += object.bytes;
        *count += 1;
    }
    if sums.is_empty() {
        eprintln!(
            "no object matches: `caravel datastore list` shows the resources and their namespaces"
        );
        return;
    }
    let mut rows = Vec::from_iter(sums);
    rows.sort_by_key(|(_, sum)| Reverse(*sum));
    let title = if by_name { "NAME" } else { "RESOURCE" };
    println!("{:<10} {:<8} {:<24} {title}", "KIB", "OBJECTS", "NAMESPACE");
    for ((namespace, subject), (bytes, count)) in rows {
        let namespace = if namespace.is_empty() {
            "<none>"
        } else {
            &namespace
        };
        // A tenant can put control characters into the names of some kinds.
        println!(
            "{:<10} {count:<8} {namespace:<24} {}",
            bytes >> 10,
            subject.escape_debug()
        );
    }
}
