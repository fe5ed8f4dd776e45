//! Handles, in a daemon, the API calls that the command `caravel upgrade apply` sends. The code
//! that invokes [`serve`] must have checked that the call comes from an administrator.
//!
//! The new binary is uploaded to a *staging* directory and verified. The call `Start` then shuts
//! the daemon down for a *trial*, in which the new binary runs as a child process of the old
//! binary, its *supervisor*. An [`Order`] tells the supervisor which binary to try, and for how
//! long. The new binary is installed if the call `Confirm` arrives in time. Otherwise the old
//! binary runs again.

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
    /// The highest version of the Raft log format (the datastore's *level*) that this program
    /// reads.
    pub level: u32,
}

pub struct Installer {
    settings: Settings,
    staging: Staging,
    /// A random ID that changes with each start of the daemon.
    instance: String,
    running_checksum: OnceLock<Checksum>,
    upload: Mutex<Option<Upload>>,
    order: OnceLock<Order>,
    restart_request: CancellationToken,
}

/// Makes this process accept upgrades, and deletes the files of an interrupted upgrade.
pub fn start(settings: Settings) -> &'static Installer {
    let installer = INSTALLER.get_or_init(|| Installer::new(settings));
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
            _ if self.order().is_some() || Trial::current().is_some() => {
                return Err(CallError::Refused("an upgrade is in progress".to_owned()));
            }
            Call::Upload {
                checksum,
                offset,
                size,
            } => {
                if *offset == 0 {
                    *upload = None;
                    *upload = Some(self.begin(checksum, *size).await?);
                }
                let upload = upload_with_checksum(upload.as_mut(), checksum)?;
                if *offset > upload.bytes {
                    let why = format!("the upload has only {} bytes", upload.bytes);
                    return Err(CallError::Refused(why));
                }
                // The version is set only by verification, which must be repeated after a write.
                upload.version = None;
                blocking(|| self.staging.write(*offset, *size, body))?;
                upload.bytes = offset + body.len() as u64;
            }
            Call::Verify(checksum) => {
                let verified =
                    self.verify(upload_with_checksum(upload.as_mut(), checksum)?, checksum);
                if let Err(error) = verified.await {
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

    fn running_checksum(&self) -> Result<&Checksum, CallError> {
        if let Some(known) = self.running_checksum.get() {
            return Ok(known);
        }
        let found = blocking(|| Checksum::of(PROC_SELF_EXE.as_ref()));
        let found = found.map_err(|error| CallError::Io(format!("read {PROC_SELF_EXE}"), error))?;
        Ok(self.running_checksum.get_or_init(|| found))
    }

    /// Returns why this daemon cannot be upgraded remotely, if there is a reason. An obstacle is
    /// `intended` if it is deliberate and not a fault.
    async fn obstacle(&self) -> Option<Obstacle> {
        let obstacle = |intended, message| Some(Obstacle { intended, message });
        let installed = &self.staging.installed;
        if self.settings.disabled {
            return obstacle(true, "disable-remote-upgrade is set".to_owned());
        }
        match packages::owner(installed).await {
            Ok(None) => {}
            Ok(Some(owner)) => {
                let why = format!("{} belongs to a package of {owner}", installed.display());
                return obstacle(true, why);
            }
            Err(manager) => return obstacle(false, format!("{manager} does not respond")),
        }
        let parent = self.staging.parent();
        let error = nix::unistd::access(parent, AccessFlags::W_OK).err()?;
        let remedy = "under systemd, add it to the unit's ReadWritePaths=";
        let why = format!("{}: {}; {remedy}", parent.display(), error.desc());
        obstacle(false, why)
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
        if !upload
            .is_some_and(|staged| staged.sha256 == checksum.as_str() && staged.version.is_some())
        {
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
