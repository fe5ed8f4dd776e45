//! `caravel lab`: passes the flags to the `caravel_lab` crate and prints its results. A *lab* is a
//! test cluster on one machine. Its *hosts* are simulated servers, nodes and routers. A [`Record`]
//! lists a lab's hosts, and a [`Layout`] gives the paths of a lab's files.

use crate::cli::{IpFamily, LabCni, LabCommand, LabDir, LabImageCommand, Output};
use crate::commands::progress::Progress;
use anyhow::Context as _;
use caravel_lab::cni::Cni;
use caravel_lab::delay::{self, Delay};
use caravel_lab::features::{Families, Features};
use caravel_lab::{
    Layout, Record, UpOptions, cut, daemon, down, enter, environment, isolation, reboot, status, up,
};
use caravel_lab_chaos::injection::Injector;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

#[expect(clippy::too_many_lines, reason = "one arm for each subcommand")]
pub async fn run(command: LabCommand) -> anyhow::Result<ExitCode> {
    let layout = |dir: &LabDir| Layout::new(&dir.dir);
    match command {
        LabCommand::Up {
            dir,
            servers,
            nodes,
            segments,
            nat,
            ip_family,
            load_balancer_pool,
            api_address,
            cni,
            images,
            isolated,
            disk_size,
            server_config,
            node_config,
        } => {
            let families = match ip_family {
                IpFamily::Ipv4 => Families::Ipv4,
                IpFamily::Dual => Families::Dual,
                IpFamily::Ipv6 => Families::Ipv6,
            };
            let options = UpOptions {
                segments,
                nat,
                features: Features {
                    families,
                    load_balancer_pool,
                    api_address,
                },
                cni: cni.map(|plugin| match plugin {
                    LabCni::Bridge => Cni::Bridge,
                    LabCni::None => Cni::None,
                }),
                servers,
                nodes,
                masquerade: !isolated,
                images: caravel_lab::images::or_default(images),
                disk_size: disk_size.map(|size| u64::try_from(size.value()).unwrap_or_default()),
                server_config,
                node_config,
            };
            up::up(&layout(&dir)?, &options).await?;
            if dir.dir == Path::new(caravel_lab::layout::DEFAULT_DIR) {
                eprintln!("next: eval \"$(caravel lab env)\"; kubectl get nodes");
            } else {
                eprintln!(
                    "next: eval \"$(caravel lab env --dir {})\"; kubectl get nodes",
                    dir.dir.display()
                );
            }
        }
        LabCommand::Down { dir } => {
            let layout = layout(&dir)?;
            let existed = layout.dir().exists();
            // This also runs if the lab's directory is gone, to remove whatever else the lab left
            // behind.
            take_down(&layout).await?;
            if existed {
                println!("removed the lab in {}", layout.dir().display());
            } else {
                println!("there is no lab in {}", layout.dir().display());
            }
        }
        LabCommand::Status { dir, output } => {
            let status = status::status(&layout(&dir)?).await?;
            match output {
                Output::Json => println!("{}", serde_json::to_string(&status)?),
                Output::Table => print!("{}", status.table()),
            }
        }
        LabCommand::Exec { dir, host, command } => {
            let layout = layout(&dir)?;
            let record = Record::load(&layout)?;
            let host = record.host(&host)?;
            // Power the host on if an earlier power cycle left it off.
            reboot::resume_boot(&layout, host)?;
            return exec(&layout, &host.name, &command);
        }
        LabCommand::Stop { dir, host } => on_host(&layout(&dir)?, &host, daemon::stop)?,
        LabCommand::Start { dir, host } => on_host(&layout(&dir)?, &host, daemon::start)?,
        LabCommand::Kill { dir, host } => on_host(&layout(&dir)?, &host, daemon::kill)?,
        LabCommand::Reboot {
            dir,
            host,
            graceful,
            no_start,
        } => {
            let layout = layout(&dir)?;
            let record = Record::load(&layout)?;
            let host = record.host(&host)?;
            if graceful {
                reboot::shut_down(&layout, host)?;
            }
            reboot::power_cycle(&layout, &record, host)?;
            if !no_start {
                daemon::start(&layout, host)?;
            }
        }
        LabCommand::PowerOff { dir, host } => on_host(&layout(&dir)?, &host, |layout, host| {
            reboot::power_off(layout, &Record::load(layout)?, host)
        })?,
        LabCommand::Isolate { dir, host } => on_host(&layout(&dir)?, &host, |layout, host| {
            isolation::isolate(layout, &Record::load(layout)?, host)
        })?,
        LabCommand::Pause { dir, host } => on_host(&layout(&dir)?, &host, daemon::pause)?,
        LabCommand::Resume { dir, host } => on_host(&layout(&dir)?, &host, daemon::resume)?,
        LabCommand::Cut { dir, a, b, one_way } => {
            let layout = layout(&dir)?;
            let record = Record::load(&layout)?;
            let (a, b) = (record.host(&a)?, record.host(&b)?);
            // Each call cuts one direction of the link.
            cut::cut(&layout, a, b)?;
            if !one_way {
                cut::cut(&layout, b, a)?;
            }
        }
        LabCommand::Delay {
            dir,
            a,
            b,
            round_trip,
            jitter,
            loss,
        } => {
            let layout = layout(&dir)?;
            let record = Record::load(&layout)?;
            // Fail early if `b` is not a host.
            record.host(&b)?;
            for (from, to) in [(a.clone(), b.clone()), (b, a)] {
                let delay = Delay {
                    from,
                    to,
                    round_trip_ms: round_trip,
                    jitter_ms: jitter,
                    loss_percent: loss,
                };
                delay::set(&layout, &record, &delay)?;
            }
        }
        // The background process that delays packets for `lab delay`.
        LabCommand::Relay { dir, from, to } => {
            let layout = layout(&dir)?;
            caravel_host::spawn_blocking(move || delay::relay(&layout, &from, &to)).await?;
        }
        LabCommand::Heal { dir, pair } => heal(&layout(&dir)?, &pair).await?,
        LabCommand::Chaos { dir, args } => return Ok(super::chaos::run(&dir.dir, &args).await),
        LabCommand::Env { dir } => print!("{}", environment::exports(&layout(&dir)?)?),
        // The background process that load-balances the lab's API on a loopback port.
        LabCommand::Balance { dir } => {
            let layout = layout(&dir)?;
            tokio::select! {
                result = caravel_lab::balance::run(&layout) => result?,
                () = caravel_bootstrap::signals::terminated() => {}
            }
        }
        LabCommand::Image(LabImageCommand::Import { dir, files }) => {
            return import_images(&layout(&dir)?, &files);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Imports image archives on every node, and stops at the first node that fails.
fn import_images(layout: &Layout, files: &[PathBuf]) -> anyhow::Result<ExitCode> {
    let caravel = daemon::program()?;
    let files = files
        .iter()
        .map(|f| f.canonicalize().with_context(|| format!("{}", f.display())))
        .collect::<Result<Vec<_>, _>>()?;
    for node in Record::load(layout)?.workers() {
        let mut argv: Vec<std::ffi::OsString> =
            vec![caravel.clone().into(), "image".into(), "import".into()];
        argv.extend(files.iter().map(|f| f.clone().into_os_string()));
        let code = exec(layout, &node.name, &argv)?;
        if code != ExitCode::SUCCESS {
            return Ok(code);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Removes the partition and the delay between a `pair` of hosts. Without a pair, removes all
/// partitions and delays, and repairs the faults that a killed `lab chaos` has left behind.
async fn heal(layout: &Layout, pair: &[String]) -> anyhow::Result<()> {
    let record = Record::load(layout)?;
    if let [a, b] = pair {
        let (a, b) = (record.host(a)?, record.host(b)?);
        for (from, to) in [(a, b), (b, a)] {
            cut::heal(layout, from, to)?;
            delay::remove(layout, from, &to.name)?;
        }
        return Ok(());
    }
    let injector = Injector::lock(layout)?;
    let heal_network = || {
        for host in &record.hosts {
            isolation::reconnect(layout, &record, host)?;
            cut::heal_all(layout, host)?;
            for other in &record.hosts {
                delay::remove(layout, host, &other.name)?;
            }
        }
        anyhow::Ok(())
    };
    // The network is healed first, because undoing a node drain needs the API. Healing fails if a
    // killed `lab chaos` has left a host without its Linux namespaces. In that case, it is tried
    // again after the faults are repaired.
    let is_healed = heal_network().is_ok();
    for (fault, host) in injector.repair_all().await? {
        println!("repaired the fault {fault} of {host}");
    }
    if is_healed { Ok(()) } else { heal_network() }
}

/// Removes the lab and shows progress. Deleting the hosts' files is slow on a file system that
/// sends a discard to its device for each file.
async fn take_down(layout: &Layout) -> anyhow::Result<()> {
    let (begun, mut progress) = (Instant::now(), Progress::begin());
    let lab = layout.clone();
    let mut done = std::pin::pin!(caravel_host::spawn_blocking(move || down::down(&lab)));
    loop {
        tokio::select! {
            done = &mut done => return done,
            () = tokio::time::sleep(Duration::from_millis(500)) => progress.update(|| {
                format!("stopping it and deleting its files: {} s", begun.elapsed().as_secs())
            }),
        }
    }
}

fn on_host(
    layout: &Layout,
    host: &str,
    act: fn(&Layout, &caravel_lab::Host) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let record = Record::load(layout)?;
    act(layout, record.host(host)?)
}

/// Runs `command` on a lab host and returns its exit code. As in a shell, the code is 128 plus the
/// signal's number if a signal killed it.
fn exec(layout: &Layout, host: &str, command: &[std::ffi::OsString]) -> anyhow::Result<ExitCode> {
    let [program, args @ ..] = command else {
        anyhow::bail!("no command is given")
    };
    let status = enter::command(layout, host, program)?
        .args(args)
        .current_dir("/")
        // The caller's kubeconfig points to a port on this machine, which the lab host cannot
        // reach. The host has its own kubeconfig.
        .env_remove("KUBECONFIG")
        .status()
        .with_context(|| format!("run {} on {host}", program.to_string_lossy()))?;
    let code = status
        .code()
        .unwrap_or_else(|| 128 + status.signal().unwrap_or_default());
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}
