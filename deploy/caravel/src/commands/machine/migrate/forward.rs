//! `caravel migrate`: performs the steps of the migration from k3s or kubeadm that this machine has
//! not completed yet. The [`Journal`] is a file that records the completed steps. A *survey* is
//! the set of checks that precede the migration.
//!
//! - The *first server* is the server on which the user began. It *freezes* the old cluster by
//!   making an admission policy deny all writes. It then exports the objects, and writes them to
//!   Caravel's datastore.
//! - Each server *announces* its phase in an annotation of that policy. `Ready` means that it waits
//!   for the export. `Released` means that it has learned that the export is complete, and so no
//!   longer needs the old cluster. Deleting the policy cancels the migration.
//! - For a while, neither the old API server nor Caravel's is running. A server whose old
//!   containers have stopped then runs a [`Witness`], a small listener on the old API's port. The
//!   witness responds with a [`Proof`] that the old installation has stopped.

use super::survey::{self, Import, Survey};
use super::{
    config_text, is_unconfirmed, poll_while_pending, print_lines, read_config, waiting_for,
    write_config,
};
use crate::cli::MigrateArgs;
use crate::commands::machine::uninstall::confirmed;
use crate::commands::progress::Progress;
use anyhow::{Context as _, Result, bail, ensure};
use caravel_api::time;
use caravel_auth::join::{self, JoinToken, Scope, TTL_HOURS};
use caravel_client::describe;
use caravel_migration::cluster::api::Api;
use caravel_migration::cluster::export::export;
use caravel_migration::cluster::freeze::{self, Phase};
use caravel_migration::cluster::proof::{self, Proof, Witness};
use caravel_migration::cluster::{credentials, findings};
use caravel_migration::installation::{CARAVEL_STORAGE, K3S_STORAGE};
use caravel_migration::journal::{Direction, Founding, Journal};
use caravel_migration::machine::{containers, network, service, volumes};
use caravel_migration::report::Report;
use caravel_migration::steps::{self, Role, Step};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Command;

/// The temporary file through which each image is copied.
const IMAGE_ARCHIVE: &str = "/var/lib/caravel/migrated-image.tar";
/// How long the old API must fail to respond before a server concludes that the other old servers
/// have stopped.
const OLD_API_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a server keeps running after all servers have announced `Released`. The other servers
/// need that time to read the last announcement, before the old cluster loses its quorum.
const LINGER: Duration = Duration::from_secs(1);
const CANCELLED: &str =
    "the migration was cancelled on another server: run `caravel migrate revert` here too";

/// Returns whether this machine now runs Caravel.
pub async fn run(args: &MigrateArgs, config: &Path) -> Result<bool> {
    if let Some(token) = &args.token {
        token.parse::<JoinToken>().context("--token")?;
    }
    let mut journal = match Journal::load()? {
        Some(journal) => {
            let journal = Box::pin(resume(journal, args, config)).await?;
            // If the earlier run exited at the confirmation prompt, repeat the checks.
            if journal.role == Role::FirstServer && is_unconfirmed(&journal) {
                let survey = Box::pin(survey::run(args, config)).await?;
                survey.print();
                if survey.report.is_blocked() {
                    return Ok(false);
                }
            }
            journal
        }
        None => {
            let survey = Box::pin(survey::run(args, config)).await?;
            ensure!(
                survey.journal.role != Role::Node || args.server.is_some(),
                "run `caravel migrate` on a server first. It prints the command for this node"
            );
            survey.print();
            if survey.report.is_blocked() {
                return Ok(false);
            }
            Box::pin(begin(survey)).await?
        }
    };
    journal.save()?;
    // Only the first server has a `founding`: the new cluster's CA and join tokens, and the
    // commands to run on the other machines.
    print_lines(
        journal
            .founding
            .iter()
            .flat_map(|founding| &founding.instructions),
    );
    let steps = steps::forward(journal.role);
    for (index, step) in steps.iter().enumerate() {
        if journal.done.contains(step) {
            continue;
        }
        println!("[{}/{}] {}", index + 1, steps.len(), step.title());
        if *step == Step::Confirm && !args.yes && !confirm_restart()? {
            if journal.role == Role::FirstServer {
                freeze::cancel(&old_api(&journal)?).await?;
            }
            journal.remove()?;
            println!("nothing was done");
            return Ok(false);
        }
        let result = Box::pin(perform(*step, &mut journal, config)).await;
        result.context("the migration has paused; run the command again to continue, or `caravel migrate revert` to go back")?;
        journal.done.push(*step);
        journal.save()?;
    }
    println!(
        "\nThis machine has moved to Caravel. Its {} installation is disabled, and kept: `caravel migrate revert` returns to it, and `caravel migrate finish` deletes it.",
        journal.installation.name()
    );
    Ok(true)
}

fn confirm_restart() -> Result<bool> {
    print!("Every pod will be restarted. ");
    let loses_data = false;
    confirmed(loses_data)
}

fn old_api(journal: &Journal) -> Result<Api> {
    Api::open(&journal.installation.admin_kubeconfig)
}

/// Checks that an interrupted migration can continue. A new `--server` and `--token` replace the
/// recorded ones, for example because the first token has expired.
async fn resume(mut journal: Journal, args: &MigrateArgs, config: &Path) -> Result<Journal> {
    match journal.direction {
        Direction::Forward => {}
        Direction::Reverting(_) => bail!("a revert has begun: run `caravel migrate revert` again"),
        Direction::Finishing => {
            bail!("the old installation is being deleted: run `caravel migrate finish` again")
        }
    }
    ensure!(
        journal.role != Role::FirstServer || args.server.is_none(),
        "the migration began on this server: run the command without --server"
    );
    if journal.role == Role::FirstServer && !journal.done.contains(&Step::Release) {
        // Stop if this migration was cancelled and another server has begun a new one. The other
        // servers would otherwise mistake this server's outdated export for the export of the new
        // migration.
        let api = old_api(&journal)?;
        ensure!(
            !freeze::is_superseded(&api, &journal.node).await,
            "{CANCELLED}"
        );
    }
    if !journal.done.contains(&Step::StartCaravel) {
        let before = journal.settings.clone();
        survey::set_join(&mut journal, args);
        // If the configuration file was already written, update its join URL and token too.
        if let Some(text) = config_text::rejoined(&read_config(config)?, &before, &journal.settings)
        {
            write_config(config, &text)?;
        }
    }
    Ok(journal)
}

/// On the first server, announces the migration in the old cluster, and creates the join tokens.
/// The journal keeps the tokens and the new CA until they are written to the datastore.
async fn begin(survey: Survey) -> Result<Journal> {
    let mut journal = survey.journal;
    let Some(authority) = survey
        .authority
        .filter(|_| journal.role == Role::FirstServer)
    else {
        return Ok(journal);
    };
    freeze::claim(&old_api(&journal)?, &journal.node).await?;
    let mut founding = Founding {
        authority: authority.to_pem(),
        tokens: Vec::new(),
        instructions: Vec::new(),
    };
    let expires = time::now().as_second().unsigned_abs() + TTL_HOURS * 3600;
    let storage = journal.installation.storage.as_deref();
    let storage = storage.filter(|storage| *storage != Path::new(K3S_STORAGE));
    let flag = storage
        .map(|storage| format!(" --storage-dir {}", storage.display()))
        .unwrap_or_default();
    let servers = journal.cluster.servers.len();
    for (is_needed, scope, machines) in [
        (servers > 1, Scope::Server, "each other server"),
        (survey.nodes > servers, Scope::Node, "each node"),
    ] {
        if is_needed {
            let (token, stored) = join::create(
                &authority.ca_hash(),
                scope,
                Some(expires),
                "made for the migration",
            );
            founding.tokens.push(stored);
            founding.instructions.extend([
                String::new(),
                format!("Now run this on {machines}. It waits for this server, and its token is valid for a day:"),
                format!("    caravel migrate --server {} --token {token}{flag}", journal.url),
            ]);
        }
    }
    founding.instructions.push(String::new());
    journal.founding = Some(founding);
    Ok(journal)
}

async fn perform(step: Step, journal: &mut Journal, config: &Path) -> Result<()> {
    match step {
        Step::Confirm => Ok(()),
        Step::ImportImages => Box::pin(import_images(journal, config)).await,
        Step::AwaitServers | Step::AwaitExport => Box::pin(await_servers(step, journal)).await,
        Step::Export => {
            let api = old_api(journal)?;
            let result = Box::pin(export_and_import(&api, journal, config)).await;
            if result.is_err() {
                // Nothing has been stopped yet, so the old cluster can continue once it is
                // unfrozen.
                freeze::unfreeze(&api)
                    .await
                    .context("unfreeze the old cluster after a failed export")?;
            }
            result
        }
        Step::Release => Box::pin(release(journal)).await,
        Step::AwaitCaravel => {
            let waiting = Box::pin(poll_while_pending(async || {
                let is_up = proof::is_caravel(&journal.url, &journal.old_ca).await;
                Ok((!is_up).then(|| format!("waiting for {}", journal.url)))
            }));
            // The first server starts Caravel only once all old servers have stopped. So while
            // another server waits here, its witness proves that it has stopped. A machine that is
            // only a node has no `api_urls`, so its witness listens on no port.
            let witness = Witness::of_old_stop(&journal.cluster.api_urls).await;
            witness.during(waiting).await
        }
        Step::StopOld => {
            service::disable(&journal.installation).await?;
            let failures = Box::pin(containers::stop_all(&journal.installation)).await?;
            print_lines(
                failures
                    .iter()
                    .map(|failure| format!("      warning: {failure}")),
            );
            volumes::set_pods_aside()?;
            Box::pin(network::remove(&journal.installation)).await
        }
        Step::MoveVolumes => {
            let Some(storage) = journal.installation.storage.clone() else {
                return Ok(());
            };
            if journal.volumes.is_empty() {
                journal.volumes = volumes::names(&storage);
                journal.save()?;
            }
            volumes::rename_all(&journal.volumes, &storage, Path::new(CARAVEL_STORAGE))
        }
        Step::AwaitOldServers => {
            let urls = &journal.cluster.api_urls;
            let waiting = Box::pin(poll_while_pending(async || {
                let proofs = proof::collect(urls, &journal.old_ca).await;
                let mut running = Vec::from_iter(urls.iter().map(String::as_str));
                running.retain(|url| proofs.get(*url) != Some(&Proof::OldStopped));
                Ok(waiting_for(&running))
            }));
            Witness::of_old_stop(urls).await.during(waiting).await
        }
        Step::StartCaravel => {
            write_config(config, &config_text::of(journal, config)?)?;
            let mut install = caravel(config)?;
            install
                .args(["install", survey::daemon_name(journal)])
                .envs(&journal.environment);
            ensure!(install.status().await?.success(), "Caravel did not start");
            Ok(())
        }
    }
}

fn caravel(config: &Path) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("find this binary's path")?);
    command.arg("--config").arg(config).kill_on_drop(true);
    Ok(command)
}

/// Copies containerd's images to Caravel's image store. A failed import is only a warning, because
/// the image can be pulled later.
async fn import_images(journal: &Journal, config: &Path) -> Result<()> {
    std::fs::create_dir_all(Path::new(IMAGE_ARCHIVE).with_file_name(""))?;
    // If containerd does not respond, the checks before the migration have already reported that.
    let images = containers::images(&journal.installation)
        .await
        .unwrap_or_default();
    let mut warnings = Vec::new();
    let mut progress = Progress::begin();
    for (index, names) in images.iter().enumerate() {
        progress.update(|| format!("      {index} of {} images", images.len()));
        let import = async {
            containers::export_image(&journal.installation, names, IMAGE_ARCHIVE).await?;
            let output = caravel(config)?
                .args(["image", "import", IMAGE_ARCHIVE])
                .stdin(Stdio::null())
                .output()
                .await?;
            ensure!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr).trim()
            );
            anyhow::Ok(())
        };
        if let Err(error) = Box::pin(import).await {
            warnings.push(format!(
                "      warning: {} will be pulled: {}",
                names.join(", "),
                describe(&error)
            ));
        }
        _ = std::fs::remove_file(IMAGE_ARCHIVE);
    }
    drop(progress);
    print_lines(warnings);
    Ok(())
}

/// Announces that this server is `Ready`. The first server then waits until all servers are
/// `Ready`. The other servers wait until the first server has exported the objects.
async fn await_servers(step: Step, journal: &Journal) -> Result<()> {
    let (api, servers) = (old_api(journal)?, &journal.cluster.servers);
    poll_while_pending(
        async || match freeze::announce(&api, &journal.node, Phase::Ready).await {
            Ok(progress) if step == Step::AwaitServers => {
                Ok(waiting_for(&progress.behind(servers, Phase::Ready)))
            }
            Ok(progress) => {
                // `behind` lists the servers that have not reached a phase. The export is complete
                // as soon as any server has announced `Released`.
                let is_exported = progress.behind(servers, Phase::Released).len() < servers.len();
                Ok((!is_exported).then(|| "waiting for the first server".to_owned()))
            }
            Err(error) if error.code == Some(404) => Err(anyhow::anyhow!(CANCELLED)),
            Err(error) => Ok(Some(error.to_string())),
        },
    )
    .await
}

async fn export_and_import(api: &Api, journal: &mut Journal, config: &Path) -> Result<()> {
    let mut founding = journal
        .founding
        .clone()
        .context("the record of the migration has no CA")?;
    let (_, server) = Box::pin(survey::daemon(journal, config)).await?;
    let server = server.context("this machine is not a server")?;
    freeze::freeze(api, &journal.cluster.api_urls).await?;
    let export = export(api).await?;
    credentials::add_secret_tokens(&mut founding.authority, &export);
    let revision = export.revision();
    let mut report = Report::default();
    let mut import = Import::of(export, &journal.installation, &mut report);
    findings::of_objects(
        &import.selection,
        &journal.installation,
        Some(server.dns_ip()),
        &mut report,
    );
    if report.is_blocked() {
        print_lines(report.lines());
        bail!("the cluster has changed since the check, and now has blockers");
    }
    ensure!(
        import.cluster.servers == journal.cluster.servers,
        "the cluster's servers have changed: revert the migration, and begin again"
    );
    for token in &founding.tokens {
        let mut secret = token.to_secret()?;
        secret.metadata.uid = Some(caravel_api::generate::uid().to_string());
        secret.metadata.creation_timestamp = Some(time::time(time::now()));
        let secret = caravel_codec::to_value(&secret);
        import
            .records
            .extend(caravel_server::import::records("secrets", &secret)?);
    }
    let records = import.records;
    caravel_host::blocking(|| {
        caravel_server::import::run(&server, founding.authority, records, revision)
    })
    .context("write the datastore")?;
    println!("      {} objects", import.selection.kept.len());
    journal.cluster = import.cluster;
    journal.founding = None;
    Ok(())
}

/// Announces `Released`, and waits until all servers have done so. If a server stopped any earlier,
/// the old cluster could lose its quorum before the other servers have learned of the export.
async fn release(journal: &Journal) -> Result<()> {
    let (api, servers) = (old_api(journal)?, &journal.cluster.servers);
    let mut last_response = Instant::now();
    poll_while_pending(async || {
        let announcement = freeze::announce(&api, &journal.node, Phase::Released);
        match tokio::time::timeout(OLD_API_TIMEOUT, announcement).await {
            Ok(Ok(progress)) => {
                last_response = Instant::now();
                Ok(waiting_for(&progress.behind(servers, Phase::Released)))
            }
            Ok(Err(error)) if error.code == Some(404) => Err(anyhow::anyhow!(CANCELLED)),
            _ => Ok((last_response.elapsed() < OLD_API_TIMEOUT)
                .then(|| "the old API does not respond".to_owned())),
        }
    })
    .await?;
    if servers.len() > 1 {
        tokio::time::sleep(LINGER).await;
    }
    Ok(())
}
