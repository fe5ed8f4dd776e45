//! Injects disk and clock faults into the servers of a *lab*, a test cluster on one machine, and
//! undoes them. A `host` is the name of one of the lab's servers.

use crate::lab::Lab;
use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);
/// The datastore's directory, as a server sees it.
const STORE: &str = "/var/lib/caravel/server/db";
/// Where the datastore is copied while its file system is replaced.
const STORE_COPY: &str = "/run/chaos-aside";
/// The size of a small file system, which a test can fill.
const SMALL_MIB: usize = 160;

/// Whether a server with damaged files has started serving, or has refused to start.
pub enum StartResult {
    Served,
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamageKind {
    /// One bit is flipped.
    Flip,
    /// The file is truncated.
    Truncate,
}

/// Damage to one of a server's files. `file` is an index into the sorted list of the files, modulo
/// the list's length.
#[derive(Clone, Copy, Debug)]
pub struct Damage {
    how: DamageKind,
    file: usize,
}

impl Damage {
    /// Returns `trials` damages of one kind, which hit the files in turn.
    pub fn all(how: DamageKind, trials: usize) -> Vec<Self> {
        (0..trials).map(|file| Damage { how, file }).collect()
    }
}

/// A child process that serves a FUSE file system, which can be slow and lose unsynced data.
struct FuseDisk {
    child: Child,
    commands: ChildStdin,
    responses: Lines<BufReader<ChildStdout>>,
}

impl FuseDisk {
    async fn send(&mut self, command: &str) -> anyhow::Result<String> {
        self.commands
            .write_all(format!("{command}\n").as_bytes())
            .await?;
        self.response().await
    }

    async fn response(&mut self) -> anyhow::Result<String> {
        let in_time = timeout(TIMEOUT, self.responses.next_line()).await;
        let read = in_time.context("the disk does not respond")?;
        read?.context("the disk's process has exited")
    }
}

#[derive(Default)]
pub struct Faults {
    fuse_disks: BTreeMap<String, FuseDisk>,
    /// The hosts whose datastore is on a small file system.
    small_disks: Vec<String>,
    /// The hosts whose clock was moved.
    moved_clocks: Vec<String>,
}

impl Faults {
    pub fn move_clock(&mut self, lab: &Lab, host: &str, seconds: i64) -> anyhow::Result<()> {
        self.moved_clocks.push(host.to_owned());
        std::fs::write(lab.clock(host), seconds.to_string()).context("move a clock")
    }

    /// Moves a stopped server's datastore to a FUSE file system, so that its syncs can be slowed
    /// down and its power can be cut.
    pub async fn move_to_fuse_disk(&mut self, lab: &Lab, host: &str) -> anyhow::Result<()> {
        let program = std::env::current_exe().context("find this program")?;
        let mut child = lab
            .command(&[
                "exec",
                host,
                "--",
                &program.to_string_lossy(),
                "disk",
                STORE,
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let commands = child.stdin.take().context("standard input")?;
        let responses = BufReader::new(child.stdout.take().context("standard output")?).lines();
        let mut disk = FuseDisk {
            child,
            commands,
            responses,
        };
        let response = disk.response().await?;
        ensure!(response == "mounted", "the disk says {response:?}");
        self.fuse_disks.insert(host.to_owned(), disk);
        Ok(())
    }

    fn disk_of(&mut self, host: &str) -> anyhow::Result<&mut FuseDisk> {
        self.fuse_disks
            .get_mut(host)
            .with_context(|| format!("the disk of {host} is not a FUSE disk"))
    }

    pub async fn slow(&mut self, host: &str, time: Duration) -> anyhow::Result<()> {
        let command = format!("slow {}", time.as_millis());
        self.disk_of(host)?.send(&command).await.map(drop)
    }

    /// Makes pending slow syncs fail. That is needed before a kill, because a process cannot be
    /// killed while it waits for a sync.
    pub async fn fail_pending_syncs(&mut self, host: &str) -> anyhow::Result<()> {
        self.disk_of(host)?.send("fail").await.map(drop)
    }

    /// Discards a random part of the unsynced changes, or `all` of them. Returns a summary.
    pub async fn cut_power(&mut self, host: &str, all: bool) -> anyhow::Result<String> {
        let seed: u64 = rand::rng().random_range(0..1 << 32);
        let command = if all {
            "lose".to_owned()
        } else {
            format!("cut {seed}")
        };
        let response = self.disk_of(host)?.send(&command).await?;
        let numbers: Vec<&str> = response.split(' ').collect();
        let [unsynced, lost, undone] = numbers[..] else {
            anyhow::bail!("the disk says {response:?}")
        };
        Ok(format!(
            "{lost} of {unsynced} unsynced sectors are lost; {undone} directory changes are undone"
        ))
    }

    /// Moves a stopped server's datastore to a small file system of its own.
    pub async fn move_to_small_disk(&mut self, lab: &Lab, host: &str) -> anyhow::Result<()> {
        let script = format!(
            "set -e; rm -rf {STORE_COPY}; cp -a {STORE} {STORE_COPY}; truncate -s {SMALL_MIB}M {STORE_COPY}.disk; \
             mkfs.ext4 -q -F -O ^has_journal {STORE_COPY}.disk; mount -o loop {STORE_COPY}.disk {STORE}; cp -a {STORE_COPY}/. {STORE}/"
        );
        self.small_disks.push(host.to_owned());
        lab.sh(host, &script).await
    }

    /// Fills the small file system from [`Self::move_to_small_disk`]. `dd` writes until it fails
    /// for lack of space, so the script negates its exit status.
    pub async fn fill(&mut self, lab: &Lab, host: &str) -> anyhow::Result<()> {
        ensure!(
            self.small_disks.iter().any(|name| name == host),
            "the disk of {host} is not small"
        );
        lab.sh(
            host,
            &format!("! dd if=/dev/zero of={STORE}/filler bs=64k 2> /dev/null"),
        )
        .await
        .context("a disk could not be filled")
    }

    pub async fn free(&mut self, lab: &Lab, host: &str) -> anyhow::Result<()> {
        lab.sh(host, &format!("rm {STORE}/filler")).await
    }

    /// Damages one file of a stopped server, after saving a copy of all files. Returns a
    /// description.
    pub async fn damage(
        &mut self,
        lab: &Lab,
        host: &str,
        damage: Damage,
    ) -> anyhow::Result<String> {
        let (store, copy_dir) = (lab.store(host), undamaged_copy(lab, host));
        if copy_dir.exists() {
            std::fs::remove_dir_all(&copy_dir)?;
        }
        copy_tree(&store, &copy_dir)?;
        let mut files = Vec::new();
        collect_nonempty_files(&store, &mut files)?;
        files.sort();
        let path = &files[damage.file % files.len()];
        let mut bytes = std::fs::read(path)?;
        let name = path.strip_prefix(&store)?.display().to_string();
        ensure!(!bytes.is_empty(), "{name} is empty");
        let description = match damage.how {
            DamageKind::Flip => {
                // Choose a byte that is in use. sled's file ends in unused zeros.
                let last_used = bytes
                    .iter()
                    .rposition(|byte| *byte != 0)
                    .unwrap_or(bytes.len() - 1);
                let at = rand::rng().random_range(0..=last_used);
                bytes[at] ^= 1 << rand::rng().random_range(0..8);
                format!("a bit of {name} flipped at {at} of {}", bytes.len())
            }
            DamageKind::Truncate => {
                let length = rand::rng().random_range(0..bytes.len());
                bytes.truncate(length);
                format!("{name} truncated at {length}")
            }
        };
        std::fs::write(path, bytes)?;
        Ok(description)
    }

    /// Restores the undamaged files. This loses nothing, because the server refused to start and so
    /// has written nothing since.
    pub fn undo_damage(&mut self, lab: &Lab, host: &str) -> anyhow::Result<()> {
        let store = lab.store(host);
        std::fs::remove_dir_all(&store)?;
        copy_tree(&undamaged_copy(lab, host), &store)
    }

    /// Resets a server's clock, and moves its datastore back to the real disk. If the datastore was
    /// on another file system, the server is stopped first.
    pub async fn undo_faults(&mut self, lab: &Lab, host: &str) -> anyhow::Result<()> {
        if self.moved_clocks.iter().any(|name| name == host) {
            std::fs::remove_file(lab.clock(host)).ok();
        }
        let copy_dir = undamaged_copy(lab, host);
        if copy_dir.exists() {
            std::fs::remove_dir_all(copy_dir)?;
        }
        if let Some(mut disk) = self.fuse_disks.remove(host) {
            lab.run("stop", &[host]).await?;
            let response = disk.send("end").await?;
            ensure!(response == "ended", "the disk says {response:?}");
            timeout(TIMEOUT, disk.child.wait()).await??;
        }
        if let Some(at) = self.small_disks.iter().position(|name| name == host) {
            self.small_disks.remove(at);
            lab.run("stop", &[host]).await?;
            let script = format!(
                "set -e; rm -f {STORE}/filler; rm -rf {STORE_COPY}; cp -a {STORE} {STORE_COPY}; umount {STORE}; \
                 find {STORE} -mindepth 1 -delete; cp -a {STORE_COPY}/. {STORE}/; rm -rf {STORE_COPY} {STORE_COPY}.disk; rmdir {STORE}/lost+found || true"
            );
            lab.sh(host, &script).await?;
        }
        Ok(())
    }
}

fn undamaged_copy(lab: &Lab, host: &str) -> PathBuf {
    lab.dir.join("chaos-kept").join(host)
}

fn copy_tree(from: &Path, to: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}

fn collect_nonempty_files(dir: &Path, files: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            collect_nonempty_files(&entry.path(), files)?;
        } else if entry.metadata()?.len() > 0 {
            files.push(entry.path());
        }
    }
    Ok(())
}
