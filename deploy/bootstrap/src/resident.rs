//! Supervises the processes that outlive the node daemon: the DNS server, the Ingress proxy, the API load balancer and WireGuard.
//!
//! These are the *resident* processes. For each one, `COMMAND.pid` in the run directory names the
//! *newest* process, and `COMMAND.old` the *predecessor* that it is replacing. All state is in
//! files, so the daemon may be killed at any step.
//!
//! A starting daemon adopts a running process that has the desired binary and settings, and
//! replaces any other. During a replacement, the old and the new process listen on the same port
//! through SO_REUSEPORT. The steps are:
//!
//! ```text
//! Replace    dns.pid is renamed to dns.old, and a new process starts
//! Terminate  the new process has run for 2 s and taken over: SIGTERM to the old one
//! Kill       the old one is still running after its grace period: SIGKILL
//! ```

pub mod confinement;
mod directory;
pub mod failures;
mod own_files;

pub use own_files::OwnFiles;

use anyhow::Context as _;
use caravel_agent::Residents;
use caravel_client::{Config, Kubeconfig, describe};
use caravel_exporter::warnings::Warning;
use caravel_lab::process::Process;
use confinement::Confinement;
use directory::Directory;
use failures::Failures;
use nix::sys::signal::Signal;
use own_files::{NEWEST, PREDECESSOR, STATUS};
use std::convert::Infallible;
use std::hash::{Hash as _, Hasher as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A command-line flag that is added to the arguments of every resident process.
static INHERITED_FLAG: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Passes a flag of this daemon on to every process that it starts. Only the first call counts.
pub fn pass_flag_to_helpers(flag: String) {
    INHERITED_FLAG.get_or_init(|| flag);
}

/// The kubeconfig's file name in a resident process's working directory.
const KUBECONFIG: &str = "kubeconfig";

/// The extension of a process's working directory.
const WORKING_DIRECTORY: &str = "d";
/// The extension of the file that holds the fingerprint with which a process was started.
const FINGERPRINT: &str = "args";

/// How often the process is checked.
const PERIOD: Duration = Duration::from_secs(1);
/// A new process has this long to read the cluster's state, or to fail, before its predecessor is
/// terminated.
const OVERLAP: Duration = Duration::from_secs(2);

pub struct Resident {
    /// The `caravel` subcommand to run. The process's files in `run_dir` are named after it.
    pub command: &'static str,
    /// Returns the arguments besides `--kubeconfig`. It is called at every check, and the process
    /// is replaced if the arguments change.
    pub arguments: Box<dyn Fn() -> Vec<String> + Send + Sync>,
    pub program: PathBuf,
    /// The run directory, `/run/caravel`.
    pub run_dir: PathBuf,
    /// The API servers and credentials that are written to the process's kubeconfig.
    pub client: Config,
    /// The process's privileges, cgroup and memory limit, and the files that it exchanges with the
    /// daemon.
    pub confinement: Confinement,
    /// Whether the process reloads the CA from its kubeconfig, and so need not be replaced when
    /// only the CA changes.
    pub reloads_ca: bool,
    /// How long a predecessor may take to exit after SIGTERM.
    pub grace: Duration,
    /// State shared with the node agent. A crash loop of the process is reported there.
    pub residents: Residents,
}

/// The observed state of a resident process and its predecessor.
#[derive(Clone, Copy, Debug)]
struct Observed {
    newest: Newest,
    predecessor: Predecessor,
    /// Whether the newest process is already doing the predecessor's work.
    has_taken_over: bool,
}

#[derive(Clone, Copy, Debug)]
enum Newest {
    /// No process is running.
    Exited,
    /// The process has a different binary or different settings.
    Outdated,
    /// The process has the desired binary and settings, and has run for this long.
    Current(Duration),
}

#[derive(Clone, Copy, Debug)]
enum Predecessor {
    Absent,
    /// The process runs, and has not been sent SIGTERM.
    Running,
    /// The process still runs, and was sent SIGTERM this long ago.
    Terminating(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transition {
    Nothing,
    Start,
    /// The newest process becomes the predecessor, and a new one starts.
    Replace,
    /// Sends SIGTERM to the predecessor.
    Terminate,
    /// Sends SIGKILL to the predecessor: its grace period is over, or another replacement is due.
    Kill,
}

/// Decides the next step. A predecessor is terminated only once its successor has stayed up and
/// taken over.
fn plan(seen: Observed, grace: Duration) -> Transition {
    match (seen.newest, seen.predecessor) {
        (Newest::Exited, _) => Transition::Start,
        (Newest::Outdated, Predecessor::Absent) => Transition::Replace,
        // There can be only one predecessor. Kill it, so that a later check can replace the newest
        // process.
        (Newest::Outdated, _) => Transition::Kill,
        (Newest::Current(age), Predecessor::Running) if age >= OVERLAP && seen.has_taken_over => {
            Transition::Terminate
        }
        (Newest::Current(_), Predecessor::Terminating(since_sigterm)) if since_sigterm >= grace => {
            Transition::Kill
        }
        (Newest::Current(_), _) => Transition::Nothing,
    }
}

impl Resident {
    /// Supervises the process, which outlives this future. No process is started while `needed`
    /// returns false. `check_takeover` is called after every check, and a predecessor keeps running
    /// until it returns true.
    ///
    /// Each check has these steps:
    ///
    /// 1. Reap the children that have exited, and count their failures (`reap`).
    /// 2. Observe the processes, and carry out the transition that `plan` chooses (`step`).
    /// 3. Exchange files with the process (`exchange_files`).
    /// 4. Tell an upgrade whether the process runs, and report a crash loop (`report`).
    pub async fn run(
        &self,
        needed: impl Fn() -> bool,
        mut check_takeover: impl FnMut() -> bool,
    ) -> Infallible {
        let mut children = Vec::<Child>::new();
        let mut terminated_at = None;
        let mut failures = Failures::default();
        let mut warning = None;
        let mut has_taken_over = false;
        // A process that is already running may still have an old CA, so update its kubeconfig.
        if self.reloads_ca
            && let Err(error) = self.write_kubeconfig()
        {
            tracing::warn!("`caravel {}`: {}", self.command, describe(&error));
        }
        loop {
            self.reap(&mut children, &mut failures);
            let is_needed = needed();
            // A crash loop is over once the process has stayed up, or is no longer needed.
            if !is_needed || self.is_current_for(failures::MIN_UPTIME) {
                failures.clear();
            }
            if is_needed
                && let Err(error) = self.step(&mut children, &mut terminated_at, has_taken_over)
            {
                tracing::error!("`caravel {}`: {}", self.command, describe(&error));
                // The error counts towards a crash loop only if it leaves no process running.
                if Process::load(&self.file(NEWEST)).is_none() {
                    failures.failed(describe(&error));
                }
            }
            if let Err(error) = self.exchange_files() {
                tracing::warn!("the files of `caravel {}`: {error}", self.command);
            }
            has_taken_over = check_takeover();
            // An upgrade waits until every needed resident process runs from the new binary.
            let runs = self.is_current_for(OVERLAP);
            caravel_upgrade::readiness::record_helper_state(self.command, runs || !is_needed);
            self.report(failures.crash_loop_error(), &mut warning);
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Signals the process and its predecessor to close their ports, finish open requests and exit.
    pub fn terminate(&self) {
        let running = [NEWEST, PREDECESSOR].map(|name| Process::load(&self.file(name)));
        for process in running.into_iter().flatten() {
            if let Err(error) = process.send(Signal::SIGTERM) {
                tracing::error!("terminate `caravel {}`: {}", self.command, describe(&error));
            }
        }
    }

    /// Reaps the children that have exited, and records those that have failed.
    fn reap(&self, children: &mut Vec<Child>, failures: &mut Failures) {
        children.retain_mut(|child| match child.try_wait() {
            Ok(None) => true,
            Ok(Some(status)) if !status.success() => {
                failures.failed(
                    self.last_error()
                        .unwrap_or_else(|| self.confinement.explain(status)),
                );
                false
            }
            Ok(Some(_)) | Err(_) => false,
        });
    }

    /// Whether the newest process is up to date, and has run for at least `uptime`.
    fn is_current_for(&self, uptime: Duration) -> bool {
        matches!(self.newest(), Ok(Newest::Current(age)) if age >= uptime)
    }

    fn last_error(&self) -> Option<String> {
        let error = self.directory().take(failures::ERROR)?;
        Some(String::from_utf8_lossy(&error).into_owned())
    }

    fn directory(&self) -> Directory {
        Directory {
            path: self.file(WORKING_DIRECTORY),
            user: self.confinement.service.user(),
        }
    }

    /// Copies the process's input files into its working directory, and moves its status file out.
    fn exchange_files(&self) -> std::io::Result<()> {
        if !self.file(WORKING_DIRECTORY).exists() {
            return Ok(());
        }
        let directory = self.directory();
        for (source, name) in &self.confinement.inputs {
            directory.copy_in(source, name)?;
        }
        for name in [NEWEST, PREDECESSOR] {
            directory.copy_in(&self.file(name), name)?;
        }
        directory
            .take(STATUS)
            .map_or(Ok(()), |status| std::fs::write(self.file(STATUS), status))
    }

    /// Reports a crash loop to the node agent. While a predecessor still serves, pods are
    /// unaffected, so the crash loop is only raised as a `warning` instead.
    fn report(&self, crash_loop: Option<&String>, warning: &mut Option<Warning>) {
        let failure = match crash_loop {
            Some(error) if Process::load(&self.file(PREDECESSOR)).is_some() => {
                let message = format!(
                    "`caravel {}` keeps exiting, and its predecessor still serves",
                    self.command
                );
                *warning = Some(Warning::problem(message, error));
                None
            }
            _ => {
                *warning = None;
                crash_loop
            }
        };
        self.residents.failures.send_if_modified(|all| {
            let before = match failure {
                Some(error) => all.insert(self.command, error.clone()),
                None => all.remove(self.command),
            };
            before.as_ref() != failure
        });
    }

    /// Carries out one transition. `terminated_at` is when the predecessor was sent SIGTERM.
    fn step(
        &self,
        children: &mut Vec<Child>,
        terminated_at: &mut Option<Instant>,
        has_taken_over: bool,
    ) -> anyhow::Result<()> {
        let predecessor = Process::load(&self.file(PREDECESSOR));
        let seen = Observed {
            newest: self.newest()?,
            predecessor: match (&predecessor, *terminated_at) {
                (None, _) => Predecessor::Absent,
                (Some(_), None) => Predecessor::Running,
                (Some(_), Some(at)) => Predecessor::Terminating(at.elapsed()),
            },
            has_taken_over,
        };
        match (plan(seen, self.grace), predecessor) {
            (Transition::Replace, _) => {
                caravel_host::files::rename(self.file(NEWEST), self.file(PREDECESSOR))
                    .context("retire the old process")?;
                *terminated_at = None;
                children.push(caravel_host::blocking(|| self.start())?);
            }
            (Transition::Start, _) => children.push(caravel_host::blocking(|| self.start())?),
            (Transition::Terminate, Some(old)) => {
                *terminated_at = Some(Instant::now());
                old.send(Signal::SIGTERM)?;
            }
            (Transition::Kill, Some(old)) => old.send(Signal::SIGKILL)?,
            (Transition::Terminate | Transition::Kill, None) | (Transition::Nothing, _) => {}
        }
        Ok(())
    }

    /// Returns the path `COMMAND.EXTENSION` in the run directory.
    fn file(&self, extension: &str) -> PathBuf {
        self.run_dir.join(format!("{}.{extension}", self.command))
    }

    fn newest(&self) -> anyhow::Result<Newest> {
        let file = self.file(NEWEST);
        if Process::load(&file).is_none() {
            return Ok(Newest::Exited);
        }
        let started_with = std::fs::read_to_string(self.file(FINGERPRINT)).unwrap_or_default();
        if started_with != self.fingerprint()? {
            return Ok(Newest::Outdated);
        }
        let started_at = std::fs::metadata(&file).and_then(|file| file.modified())?;
        // If the clock was set back, the process counts as old enough.
        let age = caravel_host::clock::kernel().duration_since(started_at);
        Ok(Newest::Current(age.unwrap_or(OVERLAP)))
    }

    fn arguments(&self) -> Vec<String> {
        let mut arguments = vec![
            self.command.to_owned(),
            format!("--kubeconfig={KUBECONFIG}"),
        ];
        arguments.extend(self.confinement.arguments(self.command));
        arguments.extend((self.arguments)());
        arguments.extend(INHERITED_FLAG.get().cloned());
        arguments
    }

    /// Identifies the binary's build, the arguments, the API servers and the credentials. A process
    /// with a different fingerprint, such as after a certificate renewal, is replaced.
    fn fingerprint(&self) -> anyhow::Result<String> {
        let mut hasher = std::hash::DefaultHasher::new();
        let Config {
            servers,
            ca,
            credential,
            ..
        } = &self.client;
        let ca = if self.reloads_ca { "" } else { ca };
        format!("{:?}", (servers, ca, credential)).hash(&mut hasher);
        let binary_id = std::fs::metadata(&self.program)
            // The binary is identified by its inode and not by its path, because an upgrade first
            // runs it under a temporary name and then renames it.
            .and_then(|file| Ok((file.ino(), file.modified()?)))
            .with_context(|| format!("inspect {}", self.program.display()))?;
        Ok(format!(
            "{binary_id:?} {} {:x}",
            self.arguments().join(" "),
            hasher.finish()
        ))
    }

    fn write_kubeconfig(&self) -> anyhow::Result<()> {
        let directory = self.directory();
        let failed = || format!("write {}", directory.path.display());
        directory
            .create(self.confinement.outputs)
            .with_context(failed)?;
        let server = self.client.servers.first().context("no server is known")?;
        let kubeconfig = Kubeconfig {
            cluster: "caravel".into(),
            user: "node".into(),
            server: server.clone(),
            others: Vec::new(),
            ca: self.client.ca.clone(),
            credential: self.client.credential.clone(),
            namespace: None,
        };
        let text = kubeconfig.to_yaml()?;
        directory
            .write(KUBECONFIG, text.as_bytes())
            .with_context(failed)
    }

    fn start(&self) -> anyhow::Result<Child> {
        self.write_kubeconfig()?;
        self.exchange_files().context("copy its files")?;
        let mut child = Command::new(&self.program)
            .args(self.arguments())
            .env_clear()
            .envs(confinement::environment())
            .env(failures::SUPERVISED_VARIABLE, "1")
            .current_dir(self.file(WORKING_DIRECTORY))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .process_group(0)
            .spawn()
            .with_context(|| format!("run {}", self.program.display()))?;
        if let Err(error) = self.record(&child) {
            // An unrecorded process would go unsupervised, and the next check would start another.
            let _ = child.kill();
            let _ = child.wait();
            return Err(error);
        }
        tracing::info!(pid = child.id(), "started `caravel {}`", self.command);
        Ok(child)
    }

    /// Records the new process's PID and fingerprint.
    fn record(&self, child: &Child) -> anyhow::Result<()> {
        let process = i32::try_from(child.id())
            .ok()
            .and_then(Process::of)
            .context("it exited immediately")?;
        process.save(&self.file(NEWEST))?;
        write_private(&self.file(FINGERPRINT), &self.fingerprint()?)
    }
}

fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    use std::io::Write as _;
    let mut file = std::fs::OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(path)
        .with_context(|| format!("write {}", path.display()))?;
    file.write_all(text.as_bytes())
        .with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_client::Credential;

    fn resident(run_dir: &Path, command: &'static str) -> Resident {
        Resident {
            command,
            arguments: Box::new(Vec::new),
            program: "/bin/sh".into(),
            run_dir: run_dir.to_owned(),
            client: Config {
                servers: vec!["https://127.0.0.1:6444".into()],
                ca: "ca".into(),
                credential: Credential::Anonymous,
                namespace: None,
            },
            confinement: Confinement::new(caravel_privileges::Service::Dns, "/", 1),
            reloads_ca: false,
            grace: Duration::ZERO,
            residents: Residents::new(caravel_network::services::DnsPorts { dns: 1, metrics: 2 }),
        }
    }

    #[test]
    fn changed_server_settings_change_the_fingerprint() {
        let mut dns = resident(Path::new("/run"), "dns");
        let before = dns.fingerprint().unwrap();
        assert_eq!(dns.fingerprint().unwrap(), before);
        dns.client.servers = vec!["https://127.0.0.1:7444".into()];
        assert_ne!(dns.fingerprint().unwrap(), before);
    }

    #[test]
    fn a_process_that_cannot_be_recorded_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        // The program is /bin/sh, and `command` is its first argument, so `command` is set to the
        // path of a script. The resident's files are then named after that path too.
        let script = dir.path().join("sleeper");
        std::fs::write(&script, "exec sleep 60").unwrap();
        let resident = resident(dir.path(), script.to_string_lossy().into_owned().leak());
        let args_file = resident.file(FINGERPRINT);
        // A directory in the file's place makes the recording fail.
        std::fs::create_dir(&args_file).unwrap();
        assert!(resident.start().is_err());
        assert!(resident.file("pid").exists());
        assert!(Process::load(&resident.file("pid")).is_none());
        std::fs::remove_dir(args_file).unwrap();
        let mut child = resident.start().unwrap();
        assert!(Process::load(&resident.file("pid")).is_some());
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn a_predecessor_is_terminated_once_its_successor_runs() {
        use Newest::{Current, Exited, Outdated};
        use Predecessor::{Absent, Running, Terminating};
        let seconds = Duration::from_secs;
        let (young, old_enough) = (seconds(1), OVERLAP);
        let grace = seconds(5);
        for (newest, predecessor, expected) in [
            (Exited, Absent, Transition::Start),
            (Current(old_enough), Absent, Transition::Nothing),
            (Outdated, Absent, Transition::Replace),
            (Current(young), Running, Transition::Nothing),
            (Exited, Running, Transition::Start),
            (Current(old_enough), Running, Transition::Terminate),
            (
                Current(old_enough),
                Terminating(seconds(1)),
                Transition::Nothing,
            ),
            (Current(old_enough), Terminating(grace), Transition::Kill),
            (Outdated, Running, Transition::Kill),
        ] {
            let seen = Observed {
                newest,
                predecessor,
                has_taken_over: true,
            };
            assert_eq!(plan(seen, grace), expected, "{seen:?}");
            let early = Observed {
                has_taken_over: false,
                ..seen
            };
            assert_ne!(plan(early, grace), Transition::Terminate, "{early:?}");
        }
    }
}
