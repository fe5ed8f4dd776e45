//! Injects the faults of a chaos test into the hosts of a *lab*, a cluster whose hosts are Linux
//! namespaces on this machine, and repairs them.
//!
//! Before a fault is injected into a host, it is recorded in that host's *journal* file. The file
//! is removed after the repair. Every repair is idempotent, so if a test is killed, the next test
//! or `caravel lab heal` can repair the faults that remain.

use crate::cluster::Cluster;
use crate::fault::Fault;
use crate::options::Options;
use crate::schedule::Step;
use anyhow::Context as _;
use caravel_lab::delay::{self, Delay};
use caravel_lab::{Host, Layout, Record, daemon, disk, isolation, memory, reboot};
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Journal {
    fault: Fault,
    /// Whether the node was already cordoned before its drain. If so, the repair leaves it
    /// cordoned.
    was_cordoned: bool,
}

/// The exclusive right to inject and repair the faults of a lab.
pub struct Injector {
    /// The paths of the lab's files.
    layout: Layout,
    /// The description of the lab's hosts and networks.
    record: Record,
    _lock: Flock<File>,
}

impl Injector {
    pub fn lock(layout: &Layout) -> anyhow::Result<Self> {
        let record = Record::load(layout)?;
        let path = layout.dir().join("chaos.lock");
        let file = File::create(&path).with_context(|| format!("open {}", path.display()))?;
        let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock)
            .ok()
            .context("a `caravel lab chaos` or `heal` is running on this lab: wait for it, or interrupt it")?;
        Ok(Self {
            layout: layout.clone(),
            record,
            _lock: lock,
        })
    }

    fn journal_path(&self, host: &Host) -> PathBuf {
        self.layout.host(&host.name).join("fault.json")
    }

    /// Runs `work` off the async workers, so that the test's health checks continue meanwhile.
    async fn on_host(
        &self,
        host: &Host,
        work: impl FnOnce(&Layout, &Record, &Host) -> anyhow::Result<()> + Send + 'static,
    ) -> anyhow::Result<()> {
        let (layout, record, host) = (self.layout.clone(), self.record.clone(), host.clone());
        caravel_host::spawn_blocking(move || work(&layout, &record, &host)).await
    }

    /// Injects a fault. The future must not be dropped before it completes: its blocking work would
    /// go on, and could inject the fault after the repair.
    pub(crate) async fn inject(
        &self,
        step: &Step,
        cluster: &Cluster,
        options: &Options,
    ) -> anyhow::Result<()> {
        let (fault, name) = (step.fault, &step.host.name);
        let was_cordoned = fault == Fault::Drain && cluster.is_cordoned(name).await?;
        let path = self.journal_path(&step.host);
        let journal = Journal {
            fault,
            was_cordoned,
        };
        caravel_host::files::replace_unflushed(&path, serde_json::to_vec(&journal)?, 0o600)
            .with_context(|| format!("write {}", path.display()))?;
        if fault == Fault::Drain {
            return cluster.set_cordoned(name, true).await;
        }
        let is_slow = fault == Fault::SlowLink;
        let link = Delay {
            from: name.clone(),
            to: delay::ALL.to_owned(),
            round_trip_ms: if is_slow { options.round_trip_ms } else { 0 },
            jitter_ms: 0,
            loss_percent: if is_slow { 0.0 } else { options.loss_percent },
        };
        self.on_host(&step.host, move |layout, record, host| match fault {
            Fault::PowerOff => reboot::power_off(layout, record, host),
            Fault::Isolate => isolation::isolate(layout, record, host),
            Fault::Kill => daemon::kill(layout, host),
            Fault::Pause => daemon::pause(layout, host),
            Fault::SlowLink | Fault::LossyLink => delay::set(layout, record, &link),
            Fault::Memory => memory::cap(layout, host),
            Fault::Disk => disk::fill(layout, record, host),
            Fault::Drain => Ok(()),
        })
        .await
    }

    /// Keeps the host short of memory or disk space as its usage changes. Call this method often
    /// while the fault lasts.
    pub(crate) async fn sustain(&self, step: &Step) -> anyhow::Result<()> {
        let fault = step.fault;
        self.on_host(&step.host, move |layout, record, host| match fault {
            Fault::Memory => memory::refresh(layout, host),
            Fault::Disk => disk::fill(layout, record, host),
            _ => Ok(()),
        })
        .await
    }

    /// Restarts the daemon if it has exited for lack of memory or disk space, as a service manager
    /// would. Returns whether the daemon had exited.
    pub(crate) async fn revive(&self, step: &Step) -> bool {
        let has_exited =
            step.fault.is_shortage() && daemon::running(&self.layout, &step.host).is_none();
        if has_exited {
            // An error is ignored, because the shortage may make the daemon exit again at once.
            let _ = self
                .on_host(&step.host, |layout, _, host| daemon::start(layout, host))
                .await;
        }
        has_exited
    }

    /// Repairs the fault in each host's journal, and returns the faults with their hosts' names.
    pub async fn repair_all(&self) -> anyhow::Result<Vec<(Fault, String)>> {
        let mut repaired = Vec::new();
        for host in &self.record.hosts {
            let path = self.journal_path(host);
            let journal: Journal = match std::fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                text => serde_json::from_slice(&text?)
                    .with_context(|| format!("read {}", path.display()))?,
            };
            let name = format!("the fault {} of {}", journal.fault, host.name);
            self.repair(host, journal).await.with_context(|| {
                format!("{name} remains, and `caravel lab heal` tries its repair again")
            })?;
            std::fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
            repaired.push((journal.fault, host.name.clone()));
        }
        Ok(repaired)
    }

    async fn repair(&self, host: &Host, journal: Journal) -> anyhow::Result<()> {
        if journal.fault == Fault::Drain && !journal.was_cordoned {
            let cluster = Cluster::new(&self.layout, &self.record)?;
            return cluster.set_cordoned(&host.name, false).await;
        }
        self.on_host(host, move |layout, record, host| {
            match journal.fault {
                // Powering off deletes the host's namespaces and creates new ones. If the test was
                // killed in between, powering off again creates the missing namespaces.
                Fault::PowerOff if isolation::is_off(layout, host) => {
                    reboot::power_off(layout, record, host)?
                }
                Fault::PowerOff | Fault::Kill | Fault::Drain => {}
                Fault::Isolate => isolation::reconnect(layout, record, host)?,
                Fault::Pause => daemon::resume(layout, host)?,
                Fault::SlowLink | Fault::LossyLink => delay::remove(layout, host, delay::ALL)?,
                Fault::Memory => memory::release(layout, host)?,
                Fault::Disk => disk::release(layout, host)?,
            }
            // Without a restart, a node would keep its pressure taint for five more minutes.
            if journal.fault.is_shortage() && record.runs_node(host) {
                daemon::stop(layout, host)?;
            }
            daemon::start(layout, host)
        })
        .await
    }
}
