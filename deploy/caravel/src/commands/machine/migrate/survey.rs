//! Runs the checks that precede `caravel migrate`. They read the old k3s or kubeadm installation
//! and its cluster, and report what would block a migration and what it would change. Nothing is
//! modified.

use super::{config_text, print_lines, read_config};
use crate::cli::{Cli, Command, MigrateArgs};
use crate::commands::machine::data_directory;
use crate::commands::machine::install::settings;
use crate::config_file::{self, FileError};
use crate::daemons::up;
use anyhow::{Context as _, Result, ensure};
use caravel_api::{Encoded, Key};
use caravel_auth::Authority;
use caravel_client::describe;
use caravel_migration::cluster::api::Api;
use caravel_migration::cluster::export::{Export, export};
use caravel_migration::cluster::selection::{Selection, select};
use caravel_migration::cluster::{changes, credentials, findings};
use caravel_migration::installation::{
    self, CARAVEL_STORAGE, Distribution, Installation, K3S_STORAGE,
};
use caravel_migration::journal::{Cluster, Direction, Journal};
use caravel_migration::machine;
use caravel_migration::report::{Report, Section};
use caravel_migration::settings::Mapping;
use caravel_migration::steps::Role;
use caravel_server::ServerConfig;
use clap::CommandFactory as _;
use std::path::Path;

pub struct Survey {
    pub report: Report,
    /// The initial state of this machine's migration. It has not been written to disk yet.
    pub journal: Journal,
    /// The number of Nodes in the old cluster. It is 0 unless this machine is a server.
    pub nodes: usize,
    /// The new cluster's CA, if this machine is a server.
    pub authority: Option<Authority>,
}

/// The objects that were exported from the old cluster, converted to records for Caravel's
/// datastore.
pub struct Import {
    pub cluster: Cluster,
    pub selection: Selection,
    pub records: Vec<(Key, Encoded)>,
}

impl Import {
    pub fn of(exported: Export, installation: &Installation, report: &mut Report) -> Self {
        findings::of_machines(&exported, report);
        let servers = exported.servers();
        let api_urls = exported.api_urls();
        let listeners = exported.listeners();
        let selection = select(exported.objects, installation);
        let mut records = Vec::new();
        for object in &selection.kept {
            match caravel_server::import::records(object.plural(), &object.json) {
                Ok(object_records) => records.extend(object_records),
                Err(error) => {
                    let subject = format!("{object}: {}", describe(&error));
                    report.add(
                        Section::Blocker,
                        subject,
                        "Caravel cannot store these objects. Correct or delete them.",
                    );
                }
            }
        }
        let cluster = Cluster {
            servers,
            api_urls,
            listeners,
            inventory: changes::inventory(&selection.kept),
        };
        Self {
            cluster,
            selection,
            records,
        }
    }
}

/// The part of the survey that is made only on a server, since a node cannot read the old cluster.
struct ClusterSurvey {
    import: Import,
    nodes: usize,
    /// The new cluster's CA. It is `None` if the old CA could not sign it.
    authority: Option<Authority>,
}

/// Runs the checks, and collects their findings in one report. `config_path` is the path of
/// Caravel's configuration file.
pub async fn run(args: &MigrateArgs, config_path: &Path) -> Result<Survey> {
    let (mut installation, old_settings) = installation::detect()?;
    let joins_a_server = args.server.is_some();
    if joins_a_server && installation.storage.is_some() {
        // On every node, k3s puts local volumes below the `data-dir` that the servers are
        // configured with, so this machine's own `data-dir` is irrelevant.
        installation.storage = Some(
            args.storage_dir
                .clone()
                .unwrap_or_else(|| K3S_STORAGE.into()),
        );
    }
    let (node, old_ca) = installation
        .identity()
        .context("read the kubelet's credentials")?;
    let mut report = Report::default();
    machine::findings::check(&installation, &mut report).await?;
    for (setting, remedy) in old_settings.omitted {
        report.add(Section::Warning, setting, remedy);
    }
    let mut new_settings = old_settings.keys;
    // The Node keeps its name.
    new_settings.insert("node-name".into(), node.as_str().into());
    let mut cluster_survey = None;
    if installation.is_server {
        new_settings.insert("name".into(), node.as_str().into());
        cluster_survey = Some(survey_cluster(&installation, &mut new_settings, &mut report).await?);
    }
    let config_before = read_config(config_path)?;
    ensure!(
        !config_before.contains(config_text::MARKER),
        "{} has the settings of an earlier migration: remove them, with their comment",
        config_path.display()
    );
    let mut journal = Journal {
        role: match (installation.is_server, joins_a_server) {
            (true, false) => Role::FirstServer,
            (true, true) => Role::Server,
            (false, _) => Role::Node,
        },
        installation,
        node,
        old_ca,
        url: String::new(),
        config_before,
        settings: new_settings,
        environment: old_settings.environment,
        cluster: Cluster::default(),
        founding: None,
        volumes: Vec::new(),
        done: Vec::new(),
        direction: Direction::Forward,
    };
    set_join(&mut journal, args);
    let server_config = match check_settings(&journal, config_path, &mut report).await {
        Ok(server_config) => server_config,
        Err(error) => {
            report_refused_settings(&error, config_path, &mut report);
            None
        }
    };
    // `url` is the first server's URL. The other machines have got it from `--server`.
    if journal.role == Role::FirstServer
        && let Some(server_config) = &server_config
    {
        journal.url = server_config.node_url();
    }
    let Some(ClusterSurvey {
        import,
        nodes,
        authority,
    }) = cluster_survey
    else {
        return Ok(Survey {
            report,
            journal,
            nodes: 0,
            authority: None,
        });
    };
    // The objects are checked last, because that needs the DNS address from the settings.
    let dns = server_config.as_ref().map(ServerConfig::dns_ip);
    findings::of_objects(&import.selection, &journal.installation, dns, &mut report);
    journal.cluster = import.cluster;
    Ok(Survey {
        report,
        journal,
        nodes,
        authority,
    })
}

/// Exports and converts the old cluster's objects as a trial, and creates the new CA. It adds the
/// settings that those objects call for to `new_settings`.
async fn survey_cluster(
    installation: &Installation,
    new_settings: &mut Mapping,
    report: &mut Report,
) -> Result<ClusterSurvey> {
    let api = Api::open(&installation.admin_kubeconfig)?;
    let exported = export(&api).await.context("read the old cluster")?;
    let nodes = exported.nodes();
    let import = Import::of(exported, installation, report);
    import
        .selection
        .add_settings(installation.distribution, new_settings);
    let authority = match credentials::authority(installation, &api, report).await {
        Ok(created) => Some(created),
        Err(error) => {
            let message =
                "The old CA must sign the new one. Put its key on this server for the migration.";
            report.add(Section::Blocker, describe(&error), message);
            None
        }
    };
    Ok(ClusterSurvey {
        import,
        nodes,
        authority,
    })
}

/// Adds a blocker for each mistake that an error of [`check_settings`] describes.
fn report_refused_settings(error: &anyhow::Error, config_path: &Path, report: &mut Report) {
    let message = format!(
        "Caravel refuses these settings. Change them in the old installation, or override their keys in {}.",
        config_path.display()
    );
    match error.downcast_ref::<FileError>() {
        Some(FileError::Mistakes(mistakes)) => {
            for mistake in mistakes {
                report.add(Section::Blocker, without_location(mistake), &message);
            }
        }
        _ => report.add(Section::Blocker, describe(error), &message),
    }
}

/// Removes the leading `FILE:LINE: ` from a message about a setting. That location would mislead,
/// because the settings have not been written to the file yet.
fn without_location(message: &str) -> &str {
    message
        .split_once(": ")
        .filter(|(place, _)| place.starts_with('/'))
        .map_or(message, |(_, rest)| rest)
}

/// Adds the URL and token of the server to join to the new settings, if the user gave them.
pub fn set_join(journal: &mut Journal, args: &MigrateArgs) {
    if let (Some(url), Some(token)) = (&args.server, &args.token) {
        let key = if journal.role == Role::Node {
            "server"
        } else {
            "join"
        };
        journal.settings.insert(key.into(), url.as_str().into());
        journal
            .settings
            .insert("token".into(), token.as_str().into());
        journal.url.clone_from(url);
    }
}

/// The subcommand that runs the daemon: `caravel node`, or `caravel up` for a server with a node.
pub fn daemon_name(journal: &Journal) -> &'static str {
    if journal.role == Role::Node {
        "node"
    } else {
        "up"
    }
}

/// Returns the parsed command that the daemon will run with. On a server, it also returns the
/// server's configuration.
pub async fn daemon(
    journal: &Journal,
    config_path: &Path,
) -> Result<(Command, Option<ServerConfig>)> {
    let command = settings::parse_for_start(
        daemon_name(journal),
        &config_text::of(journal, config_path)?,
        config_path,
    )?;
    let Command::Up(args) = &command else {
        return Ok((command, None));
    };
    let server_config = Box::pin(up::server_config(args)).await?;
    server_config.check()?;
    Ok((command, Some(server_config)))
}

/// Fails if Caravel refuses the settings, and adds to `report` whatever else keeps the daemon from
/// running here. On a server, it returns the server's configuration.
async fn check_settings(
    journal: &Journal,
    config_path: &Path,
    report: &mut Report,
) -> Result<Option<ServerConfig>> {
    let text = config_text::of(journal, config_path)?;
    let command_line = vec![
        "caravel".into(),
        format!("--config={}", config_path.display()).into(),
        daemon_name(journal).into(),
    ];
    // Parse `text` as the configuration file, as if no environment variable were set.
    let is_variable_set = |_name: &str| false;
    let read_file = |_path: &str| -> std::io::Result<String> { Ok(text.clone()) };
    let file = config_file::merge(command_line, &Cli::command(), &is_variable_set, &read_file)?;
    for (message, _) in &file.notices {
        report.add(
            Section::Warning,
            without_location(message),
            "These settings have no effect on Caravel.",
        );
    }
    let (command, server_config) = Box::pin(daemon(journal, config_path)).await?;
    let data = data_directory::of(&command).context("the daemon runs no node")?;
    let has_datastore = server_config
        .as_ref()
        .is_some_and(|server| caravel_server::preflight::has_datastore(&server.data_dir));
    if has_datastore || caravel_bootstrap::joining::identity_file(&data).exists() {
        let message = "Caravel already has a cluster here. Remove it with `caravel uninstall`, which deletes its data.";
        report.add(Section::Blocker, "this machine", message);
    }
    if journal.installation.storage.is_some() && data.join("volumes") != Path::new(CARAVEL_STORAGE)
    {
        let message = "The volumes need one path on all machines. Remove this key, and make its default a symbolic link instead.";
        report.add(Section::Blocker, "node-data-dir", message);
    }
    for (name, remedy) in caravel_diagnostics::check::lacking_for(Some(data)).await {
        report.add(
            Section::Blocker,
            format!("{name}: {remedy}"),
            "This machine lacks what Caravel needs.",
        );
    }
    Ok(server_config)
}

impl Survey {
    pub fn print(&self) {
        let installation = &self.journal.installation;
        let role = if installation.is_server {
            "server"
        } else {
            "node"
        };
        print_lines([format!(
            "{} is a {role} of a {} cluster.",
            self.journal.node,
            installation.name()
        )]);
        if installation.distribution == Distribution::K3s {
            println!(
                "This command was tested on Kubernetes in k3s's layout. k3s itself was never run."
            );
        }
        if !installation.is_server {
            println!(
                "Only this machine is checked. Run `caravel migrate check` on a server for the cluster's objects."
            );
        }
        print_lines(self.report.lines());
        match self.report.subjects(Section::Blocker).count() {
            0 => println!("\nNothing blocks the migration."),
            count => println!("\nThe migration is blocked. Blockers: {count}."),
        }
    }
}
