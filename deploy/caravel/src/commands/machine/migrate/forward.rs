//! `caravel migrate`: moves this machine from k3s or kubeadm (the *old* cluster) to Caravel, step
//! by step. The [`Journal`] is a file that records the completed steps, so that an interrupted run
//! can continue.
//!
//! The user runs the command on every machine, and begins on the *first server*. After `Confirm`
//! and `ImportImages`, the steps run from top to bottom:
//!
//! ```text
//! first server      other servers   nodes
//! AwaitServers      AwaitExport     AwaitCaravel
//! Export              (waits)         (waits)
//! Release           Release
//! StopOld           StopOld
//! MoveVolumes       MoveVolumes
//! AwaitOldServers   AwaitCaravel
//! StartCaravel        (waits)
//!                   StartCaravel    StopOld, MoveVolumes, StartCaravel
//! ```
//!
//! `Export` *freezes* the old cluster, so that it denies all writes, and copies its objects to
//! Caravel's datastore. In `Release`, each server acknowledges that the export is complete.
//!
//! The module [`freeze`] manages the admission policy that denies the writes. The servers also
//! announce their progress in that policy's annotations. Deleting the policy cancels the migration.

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
/// How long an old server keeps running once all servers have acknowledged the export. The others
/// need that time to read the last announcement, before the old cluster loses its quorum.
const DELAY_BEFORE_STOP: Duration = Duration::from_secs(1);
const CANCELLED: &str =
    "the migration was cancelled on another server: run `caravel migrate revert` here too";

/// Performs each remaining step of this machine's role. Returns whether this machine now runs
/// Caravel.
pub async fn run(args: &MigrateArgs, config: &Path) -> Result<bool> {
    if let Some(token) = &args.token {
        token.parse::<JoinToken>().context("--token")?;
    }
    let Some(mut journal) = resume_or_begin(args, config).await? else {
        return Ok(false);
    };
    journal.save()?;
    // Only the first server has a `founding`: the new cluster's CA and join tokens, and the
    // commands to run on the other machines.
    if let Some(founding) = &journal.founding {
        print_lines(&founding.instructions);
    }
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

/// Returns the journal of an interrupted migration, or of a new one. Returns `None` if the
/// *survey*, which runs the preflight checks, has found and printed a blocker.
async fn resume_or_begin(args: &MigrateArgs, config: &Path) -> Result<Option<Journal>> {
    if let Some(saved) = Journal::load()? {
        let journal = Box::pin(resume(saved, args, config)).await?;
        // If the earlier run exited at the confirmation prompt, repeat the checks.
        if journal.role == Role::FirstServer && is_unconfirmed(&journal) {
            let survey = Box::pin(survey::run(args, config)).await?;
            survey.print();
            if survey.report.is_blocked() {
                return Ok(None);
            }
        }
        return Ok(Some(journal));
    }
    let survey = Box::pin(survey::run(args, config)).await?;
    ensure!(
        survey.journal.role != Role::Node || args.server.is_some(),
        "run `caravel migrate` on a server first. It prints the command for this node"
    );
    survey.print();
    if survey.report.is_blocked() {
        return Ok(None);
    }
    let journal = Box::pin(begin(survey)).await?;
    Ok(Some(journal))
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
        // servers would otherwise mistake this server's outdated export for the new one.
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
    if journal.role != Role::FirstServer {
        return Ok(journal);
    }
    let Some(authority) = survey.authority else {
        return Ok(journal);
    };
    // This creates the admission policy, and fails if another server has begun a migration.
    freeze::claim(&old_api(&journal)?, &journal.node).await?;
    let mut founding = Founding {
        authority: authority.to_pem(),
        tokens: Vec::new(),
        instructions: Vec::new(),
    };
    let expires = time::now().as_second().unsigned_abs() + TTL_HOURS * 3600;
    let storage_flag = storage_dir_flag(&journal);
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
                format!("    caravel migrate --server {} --token {token}{storage_flag}", journal.url),
            ]);
        }
    }
    founding.instructions.push(String::new());
    journal.founding = Some(founding);
    Ok(journal)
}

/// The flag that tells the other machines where the local volumes are. It is empty for k3s's
/// default directory.
fn storage_dir_flag(journal: &Journal) -> String {
    match journal.installation.storage.as_deref() {
        Some(storage) if storage != Path::new(K3S_STORAGE) => {
            format!(" --storage-dir {}", storage.display())
        }
        _ => String::new(),
    }
}

fn confirm_restart() -> Result<bool> {
    print!("Every pod will be restarted. ");
    let loses_data = false;
    confirmed(loses_data)
}

async fn perform(step: Step, journal: &mut Journal, config: &Path) -> Result<()> {
    match step {
        // `run` has already prompted the user.
        Step::Confirm => Ok(()),
        Step::ImportImages => Box::pin(import_images(journal, config)).await,
        Step::AwaitServers | Step::AwaitExport => {
            Box::pin(announce_ready_and_wait(step, journal)).await
        }
        Step::Export => export_or_unfreeze(journal, config).await,
        Step::Release => Box::pin(acknowledge_export(journal)).await,
        Step::AwaitCaravel => await_caravel(journal).await,
        Step::StopOld => stop_old_installation(journal).await,
        Step::MoveVolumes => move_volumes(journal),
        Step::AwaitOldServers => await_old_servers(journal).await,
        Step::StartCaravel => start_caravel(journal, config).await,
    }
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
            let output = caravel_command(config)?
                .args(["image", "import", "--unpinned", IMAGE_ARCHIVE])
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

/// Announces that this server is `Ready` for the export. The first server then waits until all
/// servers are `Ready`. The other servers wait until the first server has exported the objects.
async fn announce_ready_and_wait(step: Step, journal: &Journal) -> Result<()> {
    let (api, servers) = (old_api(journal)?, &journal.cluster.servers);
    poll_while_pending(
        async || match freeze::announce(&api, &journal.node, Phase::Ready).await {
            Ok(phases) if step == Step::AwaitServers => {
                Ok(waiting_for(&phases.behind(servers, Phase::Ready)))
            }
            Ok(phases) => {
                // `Released` acknowledges the export, so the export is complete once any server has
                // announced it. `behind` lists the servers that have not.
                let is_exported = phases.behind(servers, Phase::Released).len() < servers.len();
                Ok(pending_unless(is_exported, "waiting for the first server"))
            }
            // The policy was deleted. Any other error is shown as progress, and retried.
            Err(error) if error.code == Some(404) => Err(anyhow::anyhow!(CANCELLED)),
            Err(error) => Ok(Some(error.to_string())),
        },
    )
    .await
}

async fn export_or_unfreeze(journal: &mut Journal, config: &Path) -> Result<()> {
    let api = old_api(journal)?;
    let result = Box::pin(export_to_datastore(&api, journal, config)).await;
    if result.is_err() {
        // Nothing has been stopped yet, so the old cluster can continue once it accepts writes
        // again.
        freeze::unfreeze(&api)
            .await
            .context("unfreeze the old cluster after a failed export")?;
    }
    result
}

/// Freezes the old cluster, exports its objects, checks them once more, and writes them to
/// Caravel's datastore, together with the new CA and the join tokens.
async fn export_to_datastore(api: &Api, journal: &mut Journal, config: &Path) -> Result<()> {
    let mut founding = journal
        .founding
        .clone()
        .context("the record of the migration has no CA")?;
    let (_, server_config) = Box::pin(survey::daemon(journal, config)).await?;
    let server_config = server_config.context("this machine is not a server")?;
    freeze::freeze(api, &journal.cluster.api_urls).await?;
    let exported = export(api).await?;
    // Keep the long-lived service account tokens in the exported Secrets valid.
    credentials::add_secret_tokens(&mut founding.authority, &exported);
    let revision = exported.revision();
    let mut report = Report::default();
    // Select the objects to keep (`selection`), and convert them to the datastore's `records`.
    let mut import = Import::of(exported, &journal.installation, &mut report);
    // Repeat the preflight checks, because the objects may have changed before the freeze.
    findings::of_objects(
        &import.selection,
        &journal.installation,
        Some(server_config.dns_ip()),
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
        caravel_server::import::run(&server_config, founding.authority, records, revision)
    })
    .context("write the datastore")?;
    println!("      {} objects", import.selection.kept.len());
    journal.cluster = import.cluster;
    journal.founding = None;
    Ok(())
}

/// Announces `Released`, which means that this server knows that the export is complete, and waits
/// until all servers have done so. If a server stopped any earlier, the old cluster could lose its
/// quorum before the other servers have learned of the export.
async fn acknowledge_export(journal: &Journal) -> Result<()> {
    let (api, servers) = (old_api(journal)?, &journal.cluster.servers);
    let mut last_response = Instant::now();
    poll_while_pending(async || {
        let announcement = freeze::announce(&api, &journal.node, Phase::Released);
        match tokio::time::timeout(OLD_API_TIMEOUT, announcement).await {
            Ok(Ok(phases)) => {
                last_response = Instant::now();
                Ok(waiting_for(&phases.behind(servers, Phase::Released)))
            }
            Ok(Err(error)) if error.code == Some(404) => Err(anyhow::anyhow!(CANCELLED)),
            // An old API that stays silent has lost its quorum: other servers have already stopped.
            _ => {
                let has_lost_quorum = last_response.elapsed() >= OLD_API_TIMEOUT;
                Ok(pending_unless(
                    has_lost_quorum,
                    "the old API does not respond",
                ))
            }
        }
    })
    .await?;
    if servers.len() > 1 {
        tokio::time::sleep(DELAY_BEFORE_STOP).await;
    }
    Ok(())
}

async fn stop_old_installation(journal: &Journal) -> Result<()> {
    service::disable(&journal.installation).await?;
    let failures = Box::pin(containers::stop_all(&journal.installation)).await?;
    print_lines(
        failures
            .iter()
            .map(|failure| format!("      warning: {failure}")),
    );
    // Pods keep their UIDs, so Caravel would otherwise find the old kubelet's files for them.
    volumes::set_pods_aside()?;
    Box::pin(network::remove(&journal.installation)).await
}

fn move_volumes(journal: &mut Journal) -> Result<()> {
    let Some(storage) = journal.installation.storage.clone() else {
        return Ok(());
    };
    // Record the names before any volume moves, for a repeated run and for a revert.
    if journal.volumes.is_empty() {
        journal.volumes = volumes::names(&storage);
        journal.save()?;
    }
    volumes::rename_all(&journal.volumes, &storage, Path::new(CARAVEL_STORAGE))
}

/// Waits until the first server runs Caravel.
///
/// The first server does not start Caravel until all old servers have stopped. So a server that
/// waits here reports its own stop through a [`Witness`], a small listener on the old API's port.
/// On a machine that is only a node, the witness listens on no port.
async fn await_caravel(journal: &Journal) -> Result<()> {
    let waiting = Box::pin(poll_while_pending(async || {
        let is_up = proof::is_caravel(&journal.url, &journal.old_ca).await;
        Ok(pending_unless(
            is_up,
            &format!("waiting for {}", journal.url),
        ))
    }));
    let witness = Witness::of_old_stop(&journal.cluster.api_urls).await;
    witness.during(waiting).await
}

/// Waits until a [`Witness`] on each old server, including this one, reports that the old
/// installation there has stopped.
async fn await_old_servers(journal: &Journal) -> Result<()> {
    let urls = &journal.cluster.api_urls;
    let waiting = Box::pin(poll_while_pending(async || {
        let proofs = proof::collect(urls, &journal.old_ca).await;
        let mut running = Vec::from_iter(urls.iter().map(String::as_str));
        running.retain(|url| proofs.get(*url) != Some(&Proof::OldStopped));
        Ok(waiting_for(&running))
    }));
    let witness = Witness::of_old_stop(urls).await;
    witness.during(waiting).await
}

async fn start_caravel(journal: &Journal, config: &Path) -> Result<()> {
    write_config(config, &config_text::of(journal, config)?)?;
    let mut install = caravel_command(config)?;
    install
        .args(["install", survey::daemon_name(journal)])
        .envs(&journal.environment);
    ensure!(install.status().await?.success(), "Caravel did not start");
    Ok(())
}

fn old_api(journal: &Journal) -> Result<Api> {
    Api::open(&journal.installation.admin_kubeconfig)
}

/// The result of one poll for `poll_while_pending`: the message to show while it waits, or `None`
/// to end the wait.
fn pending_unless(is_done: bool, message: &str) -> Option<String> {
    if is_done {
        None
    } else {
        Some(message.to_owned())
    }
}

/// A command that runs this binary with the configuration file `config`.
fn caravel_command(config: &Path) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("find this binary's path")?);
    command.arg("--config").arg(config).kill_on_drop(true);
    Ok(command)
}
