//! The kernel's firewall, by the `nft` program (one transaction per call).

use std::io::Write as _;
use std::process::{Command, Stdio};

use caravel_net::Family;

use super::{Firewall, FirewallError, RuleDiff};
use crate::syntax::Syntax as _;

/// The tables of the namespace that the calling thread is in.
#[derive(Debug, Default)]
pub struct Nft;

impl Firewall for Nft {
    fn apply(&mut self, change: &RuleDiff) -> Result<(), FirewallError> {
        if change.is_empty() {
            return Ok(());
        }
        let _own = crate::monitor::OwnTransaction::begin();
        let mut child = Command::new("nft")
            .args(["-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(change.script.as_bytes())?;
        }
        let output = child.wait_with_output()?;
        match output.status.success() {
            true => Ok(()),
            false => Err(FirewallError::Refused(first_lines(&output.stderr))),
        }
    }

    fn forget_stale(&mut self, routes: &super::UdpRoutes) -> std::io::Result<()> {
        super::conntrack::forget_stale(routes)
    }

    fn present(&mut self, family: Family) -> Result<bool, FirewallError> {
        // To list anything in the table, nft would read every element of its maps.
        let listed = Command::new("nft").args(["list", "tables"]).output()?;
        let wanted = format!("table {} caravel", family.ip());
        Ok(String::from_utf8_lossy(&listed.stdout)
            .lines()
            .any(|it| it == wanted))
    }
}

/// Enough of nft's complaint to act on; it repeats the whole script otherwise.
fn first_lines(stderr: &[u8]) -> String {
    String::from_utf8_lossy(stderr)
        .lines()
        .take(4)
        .map(|line| format!("{line:.300}"))
        .collect::<Vec<_>>()
        .join("; ")
}
