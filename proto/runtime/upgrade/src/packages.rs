//! Finds the package manager that owns a file. An upgrade never replaces such a file, because the
//! package manager would restore its own version.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// Directories that belong entirely to one package manager.
const STORES: &[(&str, &str)] = &[
    ("/nix/store", "Nix"),
    ("/gnu/store", "Guix"),
    ("/snap", "snap"),
];
/// Commands that succeed if a package owns the file.
const QUERIES: &[(&str, &[&str])] = &[
    ("dpkg", &["--search"]),
    ("rpm", &["--query", "--file"]),
    ("pacman", &["--query", "--owns"]),
    ("apk", &["info", "--who-owns"]),
];
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the name of the package manager that owns `file`, if there is one.
///
/// # Errors
/// A package manager did not respond in time. The error is its name.
pub(crate) async fn owner(file: &Path) -> Result<Option<&'static str>, &'static str> {
    if let Some((_, name)) = STORES.iter().find(|(store, _)| file.starts_with(store)) {
        return Ok(Some(name));
    }
    for (program, arguments) in QUERIES {
        let mut command = Command::new(program);
        command.args(*arguments).arg(file).kill_on_drop(true);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let status = tokio::time::timeout(TIMEOUT, command.status()).await;
        if status.or(Err(*program))?.is_ok_and(|exit| exit.success()) {
            return Ok(Some(program));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_file_from_a_package_has_an_owner() {
        let own = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(owner(own.path()).await, Ok(None));
        let in_store = Path::new("/nix/store/x-caravel/bin/caravel");
        assert_eq!(owner(in_store).await, Ok(Some("Nix")));
        let dpkg = Path::new("/usr/bin/dpkg");
        if dpkg.exists() {
            assert_eq!(owner(dpkg).await, Ok(Some("dpkg")));
        }
    }
}
