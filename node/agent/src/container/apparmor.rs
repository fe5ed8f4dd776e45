//! AppArmor: which profile a container runs under, and the default one.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use caravel_pod::apparmor::{Profile, of_container};
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::context::NodeContext;
use crate::spawn::blocking;
use crate::status::events::Kind;

const DEFAULT_NAME: &str = "caravel-default";
const DEFAULT: &str = include_str!("apparmor.profile");
const LOADED: &str = "/sys/kernel/security/apparmor/profiles";
pub(crate) const DISABLED: &str = "Cannot enforce AppArmor: AppArmor is not enabled on the host";

pub(crate) fn is_enabled() -> bool {
    fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|it| it.starts_with(b"Y"))
}

/// The name of the container's profile, which is loaded then.
///
/// Earlier releases ran pods with `RuntimeDefault` on every node, so one that cannot have it gets a warning and runs.
pub(crate) async fn profile(
    context: &NodeContext,
    pod: &Pod,
    container: &Container,
) -> Result<Option<String>, String> {
    let is_privileged =
        (container.security_context.as_ref()).is_some_and(|it| it.privileged == Some(true));
    let missing = match of_container(pod, container) {
        None => return Ok(None),
        Some(Profile::RuntimeDefault) if is_privileged => return Ok(None),
        Some(_) if !is_enabled() => DISABLED.to_owned(),
        Some(Profile::Localhost(name)) => {
            return match is_loaded(name) {
                true => Ok(Some(name.to_owned())),
                false => Err(format!("apparmor profile not found {name}")),
            };
        }
        Some(Profile::RuntimeDefault) => match blocking(load_default).await {
            Ok(()) => return Ok(Some(DEFAULT_NAME.to_owned())),
            Err(why) => format!("Cannot enforce AppArmor: apparmor_parser: {why:.500}"),
        },
    };
    let message = format!("{missing}; the container runs unconfined");
    (context.events).container(pod, &container.name, Kind::Warning, "AppArmor", message);
    Ok(None)
}

fn is_loaded(name: &str) -> bool {
    let all = fs::read_to_string(LOADED).unwrap_or_default();
    all.lines()
        .any(|it| it.rsplit_once(" (").is_some_and(|it| it.0 == name))
}

fn load_default() -> Result<(), String> {
    if is_loaded(DEFAULT_NAME) {
        return Ok(());
    }
    let run = || {
        let mut parser = Command::new("apparmor_parser");
        parser
            .args(["--replace", "--skip-cache"])
            .stdin(Stdio::piped());
        let mut parser = parser
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        parser
            .stdin
            .take()
            .map_or(Ok(()), |mut it| it.write_all(DEFAULT.as_bytes()))?;
        parser.wait_with_output()
    };
    match run().map_err(|error| error.to_string())? {
        output if output.status.success() => Ok(()),
        output => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
    }
}
