//! Decides what `caravel upgrade apply` does with each machine. Does no I/O.
//!
//! A machine is *on trial* while it runs a new binary that has not been confirmed yet, and would
//! roll back after a timeout.

use super::client::Daemon;
use caravel_diagnostics::plain::plain;
use caravel_upgrade::protocol::Status;
use std::collections::BTreeMap;
use std::fmt::Write as _;

pub struct Target {
    pub version: String,
    /// The SHA-256 of the new binary for each architecture.
    pub checksums: BTreeMap<&'static str, String>,
}

#[derive(Debug)]
pub struct Machine {
    pub name: String,
    /// The Raft member ID, if the machine is a server.
    pub member_id: Option<u64>,
    /// The Node's name, if the machine is a node.
    pub node: Option<String>,
    /// Whether the node was Ready before the upgrade. If not, it need not be Ready afterwards,
    /// because the upgrade may be part of its repair.
    pub was_ready: bool,
    /// The machine's upgrade status, or the reason why it is unknown.
    pub status: Result<Status, String>,
}

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Upgrade,
    /// The machine already runs the target binary.
    Current,
    Skip(String),
    /// The node waits for a skipped server, because a node must not be newer than a server.
    Wait,
    /// The machine cannot be upgraded, for this reason. That blocks the whole upgrade.
    Blocked(String),
}

pub struct Plan {
    version: String,
    machines: Vec<(Machine, Action)>,
}

impl Default for Machine {
    fn default() -> Self {
        Self {
            name: String::new(),
            member_id: None,
            node: None,
            was_ready: false,
            status: Ok(Status::default()),
        }
    }
}

impl Machine {
    pub fn daemon(&self) -> Daemon<'_> {
        self.member_id
            .map_or(Daemon::Node(&self.name), Daemon::Server)
    }

    pub fn is_named(&self, name: &str) -> bool {
        self.name == name || self.node.as_deref() == Some(name)
    }

    pub fn architecture(&self) -> &str {
        self.status
            .as_ref()
            .map_or("", |status| &status.architecture)
    }

    pub fn is_on_trial(&self) -> bool {
        self.status.as_ref().is_ok_and(|status| status.on_trial)
    }

    fn runs_version(&self, version: &str) -> bool {
        self.status
            .as_ref()
            .is_ok_and(|status| status.version == version)
    }

    fn role(&self) -> &'static str {
        match (self.member_id, &self.node) {
            (Some(_), Some(_)) => "server and node",
            (Some(_), None) => "server",
            (None, _) => "node",
        }
    }
}

impl std::fmt::Display for Machine {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} {}", self.role(), plain(&self.name))
    }
}

fn decide(machine: &Machine, target: &Target, skipped: &[String]) -> Action {
    if skipped.iter().any(|name| machine.is_named(name)) {
        return Action::Skip("--skip".to_owned());
    }
    let status = match &machine.status {
        Ok(status) => status,
        Err(why) => return Action::Blocked(why.clone()),
    };
    let target_checksum = target.checksums.get(status.architecture.as_str());
    let runs_target = target_checksum == Some(&status.sha256);
    if status.on_trial {
        return if runs_target {
            // An interrupted run has installed the binary, but has not confirmed it.
            Action::Upgrade
        } else {
            Action::Blocked("it has another binary on trial".to_owned())
        };
    }
    if runs_target {
        return Action::Current;
    }
    if let Some(obstacle) = &status.obstacle {
        // An obstacle is intended if remote upgrades are disabled, or a package manager owns the
        // binary.
        return if obstacle.intended {
            Action::Skip(obstacle.message.clone())
        } else {
            Action::Blocked(obstacle.message.clone())
        };
    }
    if target_checksum.is_none() {
        return Action::Blocked(format!("no file is for {}", status.architecture));
    }
    Action::Upgrade
}

impl Plan {
    pub fn new(machines: Vec<Machine>, target: &Target, skipped: &[String]) -> Self {
        let decided = machines.into_iter().map(|machine| {
            let action = decide(&machine, target, skipped);
            (machine, action)
        });
        let mut plan = Self {
            version: target.version.clone(),
            machines: decided.collect(),
        };
        if plan.skipped_old_server().is_some() {
            for (machine, action) in &mut plan.machines {
                if machine.member_id.is_none() && *action == Action::Upgrade {
                    *action = Action::Wait;
                }
            }
        }
        plan
    }

    /// Returns a skipped server that does not run the target release.
    fn skipped_old_server(&self) -> Option<&Machine> {
        let mut skipped = self.machines_whose(|action| matches!(action, Action::Skip(_)));
        skipped.find(|machine| machine.member_id.is_some() && !machine.runs_version(&self.version))
    }

    fn machines_whose(
        &self,
        action_matches: fn(&Action) -> bool,
    ) -> impl Iterator<Item = &Machine> {
        let found = self
            .machines
            .iter()
            .filter(move |(_, action)| action_matches(action));
        found.map(|(machine, _)| machine)
    }

    /// Returns the machines to upgrade. Those that an interrupted run left on trial come first,
    /// because their trials are about to time out.
    pub fn pending(&self) -> Vec<&Machine> {
        let mut pending = Vec::from_iter(self.machines_whose(|action| *action == Action::Upgrade));
        pending.sort_by_key(|machine| !machine.is_on_trial());
        pending
    }

    pub fn refuse_if_blocked(&self) -> anyhow::Result<()> {
        let blocked = self.machines_whose(|action| matches!(action, Action::Blocked(_)));
        let names = Vec::from_iter(blocked.map(|machine| plain(&machine.name)));
        anyhow::ensure!(
            names.is_empty(),
            "nothing was changed. Fix what the table says, or leave those machines out with --skip {}",
            names.join(",")
        );
        Ok(())
    }

    /// Formats the plan. Text that comes from a machine is cut to a maximum length, and `plain`
    /// escapes its control characters.
    pub fn table(&self) -> String {
        let lengths = self.machines.iter().map(|(machine, _)| machine.name.len());
        let width = lengths.max().unwrap_or(0).clamp("MACHINE".len(), 64);
        let mut text = format!("{:<width$}  {:<15}  VERSION   PLAN\n", "MACHINE", "ROLE");
        for (machine, action) in &self.machines {
            let version = machine
                .status
                .as_ref()
                .map_or("-", |status| &status.version);
            let version: String = plain(version).chars().take(32).collect();
            let action = match action {
                Action::Upgrade => "upgrade".to_owned(),
                Action::Current => "up to date".to_owned(),
                Action::Wait => "wait for the servers".to_owned(),
                Action::Skip(why) => format!("skip: {why}"),
                Action::Blocked(why) => format!("blocked: {why}"),
            };
            let action: String = plain(&action).chars().take(500).collect();
            let (name, role) = (plain(&machine.name), machine.role());
            _ = writeln!(text, "{name:<width$}  {role:<15}  {version:<8}  {action}");
        }
        text
    }

    /// Returns the command's last line of output, or an error if the upgrade needs another step.
    pub fn summary(&self) -> anyhow::Result<String> {
        let version = &self.version;
        if let Some(server) = self.skipped_old_server()
            && self
                .machines_whose(|action| *action == Action::Wait)
                .next()
                .is_some()
        {
            anyhow::bail!(
                "the nodes wait for {server}: upgrade it to {version} on that machine, and run this command again"
            );
        }
        let skipped = self
            .machines_whose(|action| matches!(action, Action::Skip(_)))
            .count();
        let done = self.machines.len() - skipped;
        anyhow::ensure!(
            done > 0,
            "every machine is skipped: on each one, install the newer package or replace the binary"
        );
        if skipped == 0 {
            return Ok(format!("All machines run this build of {version}."));
        }
        Ok(format!(
            "Machines that run this build of {version}: {done}. Skipped: {skipped}."
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_upgrade::protocol::Obstacle;

    const ESCAPE_SEQUENCE: &str = "\u{1b}[2J";

    /// A way in which a machine differs from an x86 machine that runs the old binary.
    #[derive(Debug, PartialEq)]
    enum Quirk {
        TargetBinary,
        TargetVersion,
        OnTrial,
        /// The target has no binary for this architecture.
        Arm,
        Packaged,
        ReadOnly,
        Down,
        /// `--skip` names the machine.
        Skipped,
    }
    use Quirk::{Arm, Down, OnTrial, Packaged, ReadOnly, Skipped, TargetBinary, TargetVersion};

    fn machine(member_id: Option<u64>, quirks: &[Quirk]) -> Machine {
        let has = |quirk: Quirk| quirks.contains(&quirk);
        let status = Status {
            version: String::from(if has(TargetVersion) { "2.0" } else { "1.0" }),
            architecture: String::from(if has(Arm) { "aarch64" } else { "x86_64" }),
            sha256: String::from(if has(TargetBinary) { "new" } else { "old" }),
            on_trial: has(OnTrial),
            obstacle: (has(Packaged) || has(ReadOnly)).then(|| Obstacle {
                intended: has(Packaged),
                message: ESCAPE_SEQUENCE.to_owned(),
            }),
            ..Status::default()
        };
        Machine {
            name: String::from(if has(Skipped) { "skipped" } else { "other" }),
            member_id,
            status: if has(Down) {
                Err(String::new())
            } else {
                Ok(status)
            },
            ..Machine::default()
        }
    }

    /// Returns the name of the action's variant, without its reason.
    fn variant_name(action: &Action) -> String {
        let text = format!("{action:?}");
        text.split('(').next().unwrap().to_owned()
    }

    #[test]
    fn each_machine_gets_its_action() {
        let target = Target {
            version: "2.0".to_owned(),
            checksums: [("x86_64", "new".to_owned())].into(),
        };
        // The columns are the quirks of a server and of a node, their expected actions, and whether
        // the command succeeds.
        #[rustfmt::skip]
        let cases = [
            (vec![], vec![], "Upgrade Upgrade", true),
            // The node's trial must still be confirmed.
            (vec![TargetBinary], vec![TargetBinary, OnTrial], "Current Upgrade", true),
            (vec![TargetBinary, Packaged], vec![Packaged], "Current Skip", true),
            (vec![], vec![Down, Skipped], "Upgrade Skip", true),
            // A node waits for a skipped server, unless that has the target's version.
            (vec![Packaged, TargetVersion], vec![], "Skip Upgrade", true),
            (vec![Packaged], vec![], "Skip Wait", false),
            (vec![Down, Skipped], vec![], "Skip Wait", false),
            // The command fails if it skips every machine.
            (vec![Packaged], vec![Packaged], "Skip Skip", false),
            (vec![], vec![Down], "Upgrade Blocked", false),
            (vec![ReadOnly], vec![Arm], "Blocked Blocked", false),
            (vec![OnTrial], vec![Arm, Packaged], "Blocked Skip", false),
        ];
        for (server, node, expected, succeeds) in cases {
            let machines = vec![machine(Some(1), &server), machine(None, &node)];
            let plan = Plan::new(machines, &target, &["skipped".to_owned()]);
            let actions = plan.machines.iter().map(|(_, action)| variant_name(action));
            let found = Vec::from_iter(actions).join(" ");
            let is_ok = plan.refuse_if_blocked().is_ok() && plan.summary().is_ok();
            assert_eq!(
                (&*found, is_ok),
                (expected, succeeds),
                "{server:?} {node:?}"
            );
            assert!(!plan.table().contains('\u{1b}'));
        }
    }
}
