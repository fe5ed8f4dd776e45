//! The last step inside the container: validating the command, and executing it.
//!
//! This replaces libcontainer's executor for two reasons. A wrong command is the most common
//! mistake, and should get upstream's error message. And this program's signal settings must not
//! leak into the container.
//!
//! libcontainer calls `validate` and later `exec`, both in the new process. Only an error from
//! `validate` fails the start. So `validate` also does the setup that can fail: it applies the
//! confinement, and enters the working directory.
#![allow(unsafe_code)]

use std::collections::{HashMap, HashSet};
use std::ffi::{CString, NulError};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use libcontainer::workload::{
    Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError,
};
use oci_spec::runtime::Spec;

use crate::container::diagnosis::{CHDIR_ERROR_PREFIX, EXEC_ERROR_PREFIX};
use crate::container::security::confinement::Confinement;

/// The libcontainer executor for one container or exec.
#[derive(Clone)]
pub struct CommandExecutor {
    /// The variables whose values are not UTF-8, which the OCI specification cannot hold.
    pub binary_env: Vec<(String, Vec<u8>)>,
    /// The container's working directory. libcontainer changes directory as root, which cannot
    /// enter some volumes, such as NFS with `root_squash`. The OCI specification then has `/`, and
    /// this executor enters the directory as the container's user.
    pub working_directory: Option<PathBuf>,
    /// The capabilities and seccomp filter to apply. They are set only for a process that is added
    /// to a running container, as by `kubectl exec`. libcontainer does not apply them to such a
    /// process.
    pub confinement: Option<Confinement>,
    /// Whether this is a *trial*: a container that only writes a few files, to check that this
    /// machine can run containers.
    pub is_trial: bool,
}

impl Executor for CommandExecutor {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        if self.is_trial {
            let error = crate::trial::write_files(Path::new("/")).err();
            let code = error.map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO));
            // SAFETY: ends this child without running its parent's destructors.
            unsafe { libc::_exit(code) }
        }
        let args = arguments(spec).ok_or(ExecutorError::InvalidArg)?;
        let path = find(&args[0], path_variable(spec)).map_err(ExecutorError::Other)?;
        restore_signals();
        let invalid = |_: NulError| ExecutorError::InvalidArg;
        let program = CString::new(path.as_os_str().as_bytes()).map_err(invalid)?;
        let args = args.iter().map(|arg| CString::new(arg.as_bytes()));
        let args = args.collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        let env = self.environment(spec).map_err(invalid)?;
        let Err(errno) = nix::unistd::execve(&program, &args, &env);
        // The process already counts as started, so the error can only be written to its stderr, as under runc.
        let line = format!("exec {}: {}\n", path.display(), explain(errno, &path));
        let _ = nix::unistd::write(std::io::stderr(), line.as_bytes());
        // SAFETY: ends this child without running its parent's destructors.
        unsafe { libc::_exit(255) }
    }

    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        if self.is_trial {
            return Ok(());
        }
        let invalid = ExecutorValidationError::ArgValidationError;
        let (Some(process), Some(args)) = (spec.process(), arguments(spec)) else {
            return Err(invalid("no command specified".into()));
        };
        if let Some(confinement) = &self.confinement {
            confinement.apply(process).map_err(invalid)?;
        }
        if let Some(directory) = &self.working_directory
            && directory != process.cwd()
        {
            enter(directory)
                .map_err(|errno| invalid(format!("{CHDIR_ERROR_PREFIX}: {errno:?}")))?;
        }
        if args.iter().any(|arg| arg.contains('\0')) || self.environment(spec).is_err() {
            let why = "an argument or an environment variable contains a NUL byte";
            return Err(invalid(format!("exec: {:?}: {why}", args[0])));
        }
        find(&args[0], path_variable(spec))
            .map(drop)
            .map_err(invalid)
    }

    /// Does nothing, because `exec` passes the environment itself, in order and byte for byte.
    fn setup_envs(&self, _: HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }
}

impl CommandExecutor {
    /// Builds the environment. If several variables have the same name, the last one wins.
    fn environment(&self, spec: &Spec) -> Result<Vec<CString>, NulError> {
        let text = spec
            .process()
            .iter()
            .flat_map(|process| process.env().iter().flatten());
        let text = text.filter_map(|entry| entry.split_once('='));
        let binary = self
            .binary_env
            .iter()
            .map(|(name, value)| (&name[..], &value[..]));
        let all: Vec<_> = text
            .map(|(name, value)| (name, value.as_bytes()))
            .chain(binary)
            .collect();
        // Go backwards to keep the last of each name, and then restore the order.
        let mut seen = HashSet::new();
        let last = all.iter().rev().filter(|(name, _)| seen.insert(*name));
        let entries =
            last.map(|(name, value)| CString::new([name.as_bytes(), b"=", value].concat()));
        let mut entries = entries.collect::<Result<Vec<_>, _>>()?;
        entries.reverse();
        Ok(entries)
    }
}

/// Explains why a file that exists and is executable did not run: runc's message, followed by the usual cause.
fn explain(errno: nix::errno::Errno, program: &Path) -> String {
    use nix::errno::Errno;
    use std::io::Read;
    let mut head = Vec::new();
    let _ = std::fs::File::open(program).and_then(|file| file.take(256).read_to_end(&mut head));
    let head = String::from_utf8_lossy(&head);
    let interpreter = head
        .strip_prefix("#!")
        .and_then(|line| line.trim_start().split([' ', '\t', '\n']).next());
    let cause = match (errno, interpreter) {
        (Errno::ENOENT, Some(name)) => {
            format!(" (its interpreter {name:?} is not in the container)")
        }
        (Errno::ENOENT, None) => " (its dynamic loader is not in the container)".to_owned(),
        (Errno::ENOEXEC, _) => {
            " (it is built for another architecture, or is a script without #!)".to_owned()
        }
        (Errno::E2BIG, _) => " (the arguments and environment variables are too large)".to_owned(),
        _ => String::new(),
    };
    format!("{}{cause}", errno.desc().to_lowercase())
}

fn enter(directory: &Path) -> nix::Result<()> {
    nix::unistd::chdir(directory)?;
    // A symlink into `/proc/self/fd` can lead out of the container. For a directory outside the
    // container, `getcwd` returns no absolute path.
    if nix::unistd::getcwd()?.is_absolute() {
        Ok(())
    } else {
        Err(nix::errno::Errno::ENOENT)
    }
}

fn arguments(spec: &Spec) -> Option<&Vec<String>> {
    spec.process()
        .as_ref()?
        .args()
        .as_ref()
        .filter(|args| !args.is_empty())
}

fn path_variable(spec: &Spec) -> &str {
    spec.process()
        .as_ref()
        .and_then(|process| process.env().as_ref())
        .and_then(|env| {
            env.iter()
                .rev()
                .find_map(|entry| entry.strip_prefix("PATH="))
        })
        .unwrap_or("")
}

/// Finds an executable like Go's `exec.LookPath`, with the same error messages. `EXEC_ERROR_PREFIX`
/// is `exec: "`, so each message only adds the closing quote.
fn find(name: &str, search_path: &str) -> Result<PathBuf, String> {
    if name.is_empty() {
        return Err(format!("{EXEC_ERROR_PREFIX}\": the command is empty"));
    }
    if name.contains('/') {
        return match executable(Path::new(name)) {
            Ok(()) => Ok(PathBuf::from(name)),
            Err(NotExecutable::Denied) => {
                Err(format!("{EXEC_ERROR_PREFIX}{name}\": permission denied"))
            }
            Err(NotExecutable::Missing) => Err(format!(
                "{EXEC_ERROR_PREFIX}{name}\": stat {name}: no such file or directory"
            )),
        };
    }
    let mut refused = false;
    for directory in search_path.split(':') {
        let candidate = Path::new(if directory.is_empty() { "." } else { directory }).join(name);
        match executable(&candidate) {
            Ok(()) => return Ok(candidate),
            Err(why) => refused |= why == NotExecutable::Denied,
        }
    }
    let why = if refused {
        "permission denied"
    } else {
        "executable file not found in $PATH"
    };
    Err(format!("{EXEC_ERROR_PREFIX}{name}\": {why}"))
}

#[derive(PartialEq, Eq)]
enum NotExecutable {
    Denied,
    Missing,
}

fn executable(path: &Path) -> Result<(), NotExecutable> {
    let meta = std::fs::metadata(path).map_err(|error| match error.raw_os_error() {
        Some(libc::EACCES) => NotExecutable::Denied,
        _ => NotExecutable::Missing,
    })?;
    if meta.is_dir() {
        return Err(NotExecutable::Denied);
    }
    nix::unistd::access(path, nix::unistd::AccessFlags::X_OK).map_err(|_| NotExecutable::Denied)
}

/// Resets the signal mask and dispositions. Rust ignores SIGPIPE, and the shim (the container's
/// supervisor) blocks SIGCHLD. The command would otherwise inherit both settings.
fn restore_signals() {
    let none = nix::sys::signal::SigSet::empty();
    let _ = none.thread_set_mask();
    for signal in nix::sys::signal::Signal::iterator() {
        // SAFETY: the default disposition runs no code of ours; single-threaded and about to exec.
        let _ = unsafe { nix::sys::signal::signal(signal, nix::sys::signal::SigHandler::SigDfl) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_errors_match_those_of_go() {
        for (name, path, want) in [
            (
                "nosuch",
                "/bin:/usr/bin",
                Err("exec: \"nosuch\": executable file not found in $PATH"),
            ),
            (
                "/no/such",
                "",
                Err("exec: \"/no/such\": stat /no/such: no such file or directory"),
            ),
            ("/etc", "", Err("exec: \"/etc\": permission denied")),
            ("sh", "/nowhere:/bin", Ok("/bin/sh")),
        ] {
            let got = find(name, path);
            assert_eq!(
                got.as_deref()
                    .map(|p| p.to_str().unwrap())
                    .map_err(String::as_str),
                want
            );
        }
    }
}
