//! The new binaries that the user passes to `caravel upgrade apply`, one for each architecture. The
//! binary for this machine's architecture is also run locally, to perform `caravel upgrade check`.

use super::plan::Target;
use crate::cli::AdminArgs;
use crate::commands::progress::mib;
use anyhow::Context as _;
use caravel_upgrade::program::{self, Checksum};
use caravel_upgrade::protocol::MAX_PROGRAM;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const VERSION_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Program {
    path: PathBuf,
    pub file: File,
    pub size: u64,
    pub checksum: Checksum,
}

pub struct Programs {
    by_architecture: BTreeMap<&'static str, Program>,
    /// The path of the binary for this machine's architecture.
    local: PathBuf,
    pub version: String,
}

impl Program {
    /// Opens and validates a binary, and returns it with its architecture. `expected` has the
    /// checksums from `--sha256`. If there are none, any checksum is accepted.
    fn open(path: &Path, expected: &[Checksum]) -> anyhow::Result<(&'static str, Self)> {
        let metadata = path.metadata()?;
        anyhow::ensure!(metadata.is_file(), "it is not a regular file");
        anyhow::ensure!(metadata.len() <= MAX_PROGRAM, "it is larger than 1 GiB");
        let file = File::open(path)?;
        let mut head = [0; 64];
        let read = file.read_at(&mut head, 0)?;
        let architecture = program::architecture(&head[..read]);
        let architecture = architecture.map_err(|problem| anyhow::anyhow!("it {problem}"))?;
        let checksum = Checksum::of(path)?;
        anyhow::ensure!(
            expected.is_empty() || expected.contains(&checksum),
            "its SHA-256 is {checksum}, which --sha256 does not name"
        );
        anyhow::ensure!(
            architecture != std::env::consts::ARCH || metadata.permissions().mode() & 0o111 != 0,
            "it runs the check here, so make it executable with `chmod +x`"
        );
        let program = Self {
            path: std::path::absolute(path)?,
            file,
            size: metadata.len(),
            checksum,
        };
        Ok((architecture, program))
    }
}

impl Programs {
    pub async fn open(paths: &[PathBuf], expected: &[Checksum]) -> anyhow::Result<Self> {
        let mut by_architecture = BTreeMap::new();
        for path in paths {
            let opened = Program::open(path, expected);
            let (architecture, program) = opened.with_context(|| path.display().to_string())?;
            if by_architecture.insert(architecture, program).is_some() {
                anyhow::bail!("more than one file is for {architecture}");
            }
        }
        let here = std::env::consts::ARCH;
        let local = by_architecture
            .get(here)
            .map(|program| program.path.clone());
        let local = local.with_context(|| {
            format!("the new binary runs the check here, so also name its file for {here}")
        })?;
        let version = query_version(&local).await;
        Ok(Self {
            version: version.with_context(|| format!("run {} version", local.display()))?,
            by_architecture,
            local,
        })
    }

    pub fn for_architecture(&self, architecture: &str) -> anyhow::Result<&Program> {
        let found = self.by_architecture.get(architecture);
        found.context("no file is for its architecture")
    }

    /// Returns the version and the checksums that the machines should have after the upgrade.
    pub fn target(&self) -> Target {
        let programs = self.by_architecture.iter();
        Target {
            version: self.version.clone(),
            checksums: programs
                .map(|(architecture, program)| (*architecture, program.checksum.to_string()))
                .collect(),
        }
    }

    pub fn describe(&self) -> String {
        let line = |(architecture, program): (&&str, &Program)| {
            let (version, size, checksum) = (&self.version, mib(program.size), &program.checksum);
            format!("caravel {version} for {architecture}, {size:.1} MiB, SHA-256 {checksum}\n")
        };
        self.by_architecture.iter().map(line).collect()
    }

    /// Runs the new program's `upgrade check`, which prints its findings.
    pub async fn check(&self, admin: &AdminArgs) -> anyhow::Result<()> {
        let mut command = Command::new(&self.local);
        command.args(["upgrade", "check", "--kubeconfig"]);
        command.arg(&admin.kubeconfig).stdin(Stdio::null());
        command.args(admin.context.iter().map(|name| format!("--context={name}")));
        let status = command.status().await.context("run the check")?;
        anyhow::ensure!(status.success(), "the check failed; nothing was changed");
        Ok(())
    }
}

async fn query_version(program: &Path) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    command.arg("version").stdin(Stdio::null());
    let output = command.kill_on_drop(true).output();
    let output = tokio::time::timeout(VERSION_TIMEOUT, output).await??;
    anyhow::ensure!(
        output.status.success(),
        "it is damaged, or not Caravel ({})",
        output.status
    );
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.trim().strip_prefix("caravel ");
    Ok(version.context("it is not Caravel")?.to_owned())
}
