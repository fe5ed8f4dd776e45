//! Selects a container's AppArmor profile, and loads the default profile on demand.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use caravel_host::spawn_blocking;
use caravel_node_state::events::{Events, Kind};
use caravel_node_state::machine::MachineInfo;
use caravel_pod::apparmor::{Profile, of_container};
use k8s_openapi::api::core::v1::{Container, Pod};

const DEFAULT_NAME: &str = "caravel-default";
const DEFAULT_PROFILE: &str = include_str!("apparmor.profile");
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
pub(crate) const DISABLED: &str = "Cannot enforce AppArmor: AppArmor is not enabled on the host";

#[derive(Debug, thiserror::Error)]
pub(crate) enum AppArmorError {
    #[error("apparmor profile not found {0}")]
    NotLoaded(String),
    #[error(transparent)]
    Spawn(#[from] std::io::Error),
    #[error("{0}")]
    Parser(String),
}

pub(crate) fn is_enabled(machine: &dyn MachineInfo) -> bool {
    let enabled = machine.system_file(Path::new("/sys/module/apparmor/parameters/enabled"));
    enabled.is_some_and(|text| text.starts_with('Y'))
}

/// Returns the name of the container's profile, or `None` to run unconfined. A returned profile is
/// loaded in the kernel.
///
/// If the default profile is unavailable, a container with `RuntimeDefault` runs unconfined, with a
/// warning. The container is not refused, because earlier releases ran such pods on every node.
pub(crate) async fn profile(
    machine: &dyn MachineInfo,
    events: &Events,
    pod: &Pod,
    container: &Container,
) -> Result<Option<String>, AppArmorError> {
    let is_privileged = (container.security_context.as_ref())
        .is_some_and(|context| context.privileged == Some(true));
    let why_unconfined = match of_container(pod, container) {
        None => return Ok(None),
        Some(Profile::RuntimeDefault) if is_privileged => return Ok(None),
        Some(_) if !is_enabled(machine) => DISABLED.to_owned(),
        Some(Profile::Localhost(name)) => {
            return match is_loaded(machine, name) {
                true => Ok(Some(name.to_owned())),
                false => Err(AppArmorError::NotLoaded(name.to_owned())),
            };
        }
        Some(Profile::RuntimeDefault) if is_loaded(machine, DEFAULT_NAME) => {
            return Ok(Some(DEFAULT_NAME.to_owned()));
        }
        Some(Profile::RuntimeDefault) => match spawn_blocking(load_default).await {
            Ok(()) => return Ok(Some(DEFAULT_NAME.to_owned())),
            Err(why) => format!(
                "Cannot enforce AppArmor: apparmor_parser: {:.500}",
                why.to_string()
            ),
        },
    };
    let message = format!("{why_unconfined}; the container runs unconfined");
    events.container(pod, &container.name, Kind::Warning, "AppArmor", message);
    Ok(None)
}

fn is_loaded(machine: &dyn MachineInfo, name: &str) -> bool {
    let all = machine
        .system_file(Path::new(LOADED_PROFILES))
        .unwrap_or_default();
    all.lines()
        .any(|line| line.rsplit_once(" (").is_some_and(|parts| parts.0 == name))
}

fn load_default() -> Result<(), AppArmorError> {
    let run = || {
        let mut parser = Command::new("apparmor_parser");
        parser
            .args(["--replace", "--skip-cache"])
            .stdin(Stdio::piped());
        let mut parser = parser
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some(mut stdin) = parser.stdin.take() {
            stdin.write_all(DEFAULT_PROFILE.as_bytes())?;
        }
        parser.wait_with_output()
    };
    match run()? {
        output if output.status.success() => Ok(()),
        output => Err(AppArmorError::Parser(
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )),
    }
}
