//! Handles, in a daemon, the API calls that the command `caravel upgrade apply` sends. The code
//! that invokes [`serve`] must have checked that the call comes from an administrator.
//!
//! An upgrade takes four calls. The old binary handles the first three, and the new one the last:
//!
//! 1. `Upload` writes the new binary to a staging directory, one chunk for each call.
//! 2. `Verify` checks its checksum, and runs it once to learn its version.
//! 3. `Start` shuts the daemon down for a *trial* of the new binary. The old binary stays as a
//!    supervisor, and runs the new one as its child process.
//! 4. `Confirm` makes the supervisor install the new binary. If this call does not arrive in time,
//!    the old binary runs again.

mod preflight;
#[cfg(test)]
mod tests;

use crate::program::{Checksum, PROC_SELF_EXE};
use crate::protocol::{Call, CallError, Obstacle, Status, Upload};
use crate::staging::Staging;
use crate::supervisor::{Order, ROLLBACK_VARIABLE};
use crate::trial::Trial;
use crate::{packages, readiness};
use caravel_host::PerHost;
use caravel_host::blocking;
use nix::unistd::AccessFlags;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

/// The environment variable that overrides the install path. Test clusters on one machine need it,
/// because all their daemons start from the same file.
pub const INSTALL_PATH: &str = "CARAVEL_INSTALL_PATH";

/// `PerHost` acts as a plain static, except that each simulated machine has its own value.
static INSTALLER: PerHost<OnceLock<Installer>> = PerHost::new(OnceLock::new);

pub struct Settings {
    /// The subcommand that this daemon runs: `server`, `node` or `up`.
    pub daemon: &'static str,
    /// The path of the binary that the machine starts.
    pub installed: PathBuf,
    pub disabled: bool,
    /// The highest version of the Raft log format that this program reads.
    pub level: u32,
}

pub struct Installer {
    settings: Settings,
    staging: Staging,
    /// A random ID that changes with each start of the daemon.
    instance: String,
    running_checksum: OnceLock<Checksum>,
    upload: Mutex<Option<Upload>>,
    /// The binary to try, and for how long. `Start` sets this, and the daemon then shuts down.
    order: OnceLock<Order>,
    restart_request: CancellationToken,
}

/// Makes this process accept upgrades, and deletes the files of an interrupted upgrade.
pub fn start(settings: Settings) -> &'static Installer {
    let installer = INSTALLER.get_or_init(|| Installer::new(settings));
    // A process on trial runs from the staging directory, which must therefore stay.
    if Trial::current().is_none()
        && let Err(error) = installer.staging.clear()
    {
        tracing::warn!(%error, "the files of an earlier upgrade are not deleted");
    }
    installer
}

/// Deletes the staging directories next to the binary at `installed`. Call it only after the
/// daemons that run this binary have exited.
///
/// # Errors
/// A directory cannot be deleted.
pub fn remove_uploads(installed: &Path) -> std::io::Result<()> {
    let mut daemons = ["server", "node", "up"].into_iter();
    daemons.try_for_each(|daemon| Staging::new(installed.to_owned(), daemon).clear())
}

/// Completes when an upgrade asks the daemon to shut down. After its shutdown, the daemon must
/// carry out [`Installer::order`].
pub async fn restart_requested() {
    match INSTALLER.get() {
        Some(installer) => installer.restart_request.cancelled().await,
        None => std::future::pending().await,
    }
}

/// The reason for the rollback, if this process runs the old binary again after a failed trial.
pub fn rollback() -> Option<String> {
    std::env::var(ROLLBACK_VARIABLE).ok()
}

/// Handles one call, and returns the daemon's upgrade status as JSON.
///
/// # Errors
/// The call is refused or has failed.
pub async fn serve(call: &Call, body: &[u8], user: &str) -> Result<Vec<u8>, CallError> {
    let refused = || CallError::Refused("this process does not accept upgrades".to_owned());
    let installer = INSTALLER.get().ok_or_else(refused)?;
    let status = installer.serve(call, body).await?;
    if let Call::Start(..) | Call::Confirm(_) = call {
        tracing::info!(user, call = call.target(), "upgrade");
    }
    serde_json::to_vec(&status).map_err(|error| CallError::Io("encode".to_owned(), error.into()))
}

impl Installer {
    fn new(settings: Settings) -> Self {
        Self {
            staging: Staging::new(settings.installed.clone(), settings.daemon),
            settings,
            instance: caravel_host::random::uuid().to_string(),
            running_checksum: OnceLock::new(),
            upload: Mutex::default(),
            order: OnceLock::new(),
            restart_request: CancellationToken::new(),
        }
    }

    pub fn order(&self) -> Option<&Order> {
        self.order.get()
    }

    async fn serve(&self, call: &Call, body: &[u8]) -> Result<Status, CallError> {
        let mut upload = self.upload.lock().await;
        let mut obstacle = None;
        match call {
            Call::Status => {}
            Call::Inspect => obstacle = self.obstacle().await,
            Call::Confirm(checksum) => self.confirm(checksum)?,
            Call::Start(checksum, timeout) => {
                self.start_trial(upload.as_ref(), checksum, *timeout)?
            }
            Call::Upload {
                checksum,
                offset,
                size,
            } => {
                self.refuse_during_trial()?;
                if *offset == 0 {
                    // Discard any earlier upload first, so that it is gone even if `begin` fails.
                    *upload = None;
                    *upload = Some(self.begin(checksum, *size).await?);
                }
                let staged = upload_with_checksum(upload.as_mut(), checksum)?;
                self.write_chunk(staged, *offset, *size, body)?;
            }
            Call::Verify(checksum) => {
                self.refuse_during_trial()?;
                let staged = upload_with_checksum(upload.as_mut(), checksum)?;
                let verified = self.verify(staged, checksum).await;
                if let Err(error) = verified {
                    *upload = None;
                    _ = blocking(|| self.staging.clear());
                    return Err(error);
                }
            }
        }
        Ok(Status {
            instance: self.instance.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            architecture: std::env::consts::ARCH.to_owned(),
            sha256: self.running_checksum()?.to_string(),
            on_trial: Trial::current().is_some(),
            node_ready: readiness::is_node_ready(),
            must_lead: self.must_lead(),
            upload: upload.clone(),
            rollback: rollback(),
            obstacle,
        })
    }

    /// Fails from `Start` until the trial ends, because the trial runs the staged file.
    fn refuse_during_trial(&self) -> Result<(), CallError> {
        if self.order().is_some() || Trial::current().is_some() {
            return Err(CallError::Refused("an upgrade is in progress".to_owned()));
        }
        Ok(())
    }

    fn running_checksum(&self) -> Result<&Checksum, CallError> {
        if let Some(known) = self.running_checksum.get() {
            return Ok(known);
        }
        let found = blocking(|| Checksum::of(PROC_SELF_EXE.as_ref()));
        let found = found.map_err(|error| CallError::Io(format!("read {PROC_SELF_EXE}"), error))?;
        Ok(self.running_checksum.get_or_init(|| found))
    }

    /// Returns why this daemon cannot be upgraded remotely, if there is a reason. An `intended`
    /// obstacle is the administrator's choice, and any other is a fault.
    async fn obstacle(&self) -> Option<Obstacle> {
        let intended = |message| {
            Some(Obstacle {
                intended: true,
                message,
            })
        };
        let fault = |message| {
            Some(Obstacle {
                intended: false,
                message,
            })
        };
        let installed = &self.staging.installed;
        if self.settings.disabled {
            return intended("disable-remote-upgrade is set".to_owned());
        }
        match packages::owner(installed).await {
            Ok(None) => {}
            Ok(Some(owner)) => {
                let why = format!("{} belongs to a package of {owner}", installed.display());
                return intended(why);
            }
            Err(manager) => return fault(format!("{manager} does not respond")),
        }
        let parent = self.staging.parent();
        let Err(error) = nix::unistd::access(parent, AccessFlags::W_OK) else {
            return None;
        };
        let remedy = "under systemd, add it to the unit's ReadWritePaths=";
        let why = format!("{}: {}; {remedy}", parent.display(), error.desc());
        fault(why)
    }

    async fn begin(&self, checksum: &Checksum, size: u64) -> Result<Upload, CallError> {
        if let Some(obstacle) = self.obstacle().await {
            return Err(CallError::Refused(obstacle.message));
        }
        blocking(|| self.staging.begin(size))?;
        Ok(Upload {
            sha256: checksum.to_string(),
            ..Upload::default()
        })
    }

    fn write_chunk(
        &self,
        upload: &mut Upload,
        offset: u64,
        total_size: u64,
        chunk: &[u8],
    ) -> Result<(), CallError> {
        // A chunk may be repeated, but must not leave a gap.
        if offset > upload.bytes {
            let why = format!("the upload has only {} bytes", upload.bytes);
            return Err(CallError::Refused(why));
        }
        // The version is set only by verification, which must be repeated after a write.
        upload.version = None;
        blocking(|| self.staging.write(offset, total_size, chunk))?;
        upload.bytes = offset + chunk.len() as u64;
        Ok(())
    }

    async fn verify(&self, upload: &mut Upload, checksum: &Checksum) -> Result<(), CallError> {
        blocking(|| self.staging.verify(checksum))?;
        upload.version = Some(preflight::run(&self.staging.program()).await?);
        Ok(())
    }

    fn start_trial(
        &self,
        upload: Option<&Upload>,
        checksum: &Checksum,
        timeout: Duration,
    ) -> Result<(), CallError> {
        let is_verified = upload
            .is_some_and(|staged| staged.sha256 == checksum.as_str() && staged.version.is_some());
        if !is_verified {
            // The client repeats the call if the old binary exits before responding. The new binary
            // is then already running, so the repeated call succeeds.
            if self.running_checksum()? == checksum {
                return Ok(());
            }
            let why = "that binary is not uploaded and verified";
            return Err(CallError::Refused(why.to_owned()));
        }
        self.order.get_or_init(|| Order {
            staging: self.staging.clone(),
            timeout,
            level: self.settings.level,
        });
        self.restart_request.cancel();
        Ok(())
    }

    /// Whether this is a server on trial that has not been the leader yet. Controllers run only on
    /// the leader, so the new binary's controllers are still untested, and the trial cannot be
    /// confirmed.
    fn must_lead(&self) -> bool {
        Trial::current().is_some() && readiness::must_lead(self.settings.daemon)
    }

    fn confirm(&self, checksum: &Checksum) -> Result<(), CallError> {
        if self.running_checksum()? != checksum {
            return Err(CallError::Refused(
                "a different binary is running".to_owned(),
            ));
        }
        if self.must_lead() {
            // Report success without confirming. The client of release 0.4.0 repeats the call for
            // as long as the trial lasts, but would give up after an error.
            return Ok(());
        }
        // Without a trial, the requested binary is already installed, as after a repeated call.
        let Some(trial) = Trial::current() else {
            return Ok(());
        };
        // Refuse to confirm if one of the daemon's tasks has panicked during the trial.
        readiness::check_panics()?;
        let confirmed = trial.confirm();
        confirmed.map_err(|errno| CallError::Io("signal the supervisor".to_owned(), errno.into()))
    }
}

fn upload_with_checksum<'a>(
    upload: Option<&'a mut Upload>,
    checksum: &Checksum,
) -> Result<&'a mut Upload, CallError> {
    let why = "the upload was interrupted by a restart, or by another upgrade";
    let upload = upload.filter(|upload| upload.sha256 == checksum.as_str());
    upload.ok_or_else(|| CallError::Refused(why.to_owned()))
}
