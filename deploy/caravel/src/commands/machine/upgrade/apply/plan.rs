//! Decides what `caravel upgrade apply` does with each machine. Does no I/O.
//!
//! A machine is *on trial* while it runs a new binary that has not been confirmed yet, and would
//! roll back after a timeout. An *obstacle* is a reason why a machine cannot accept a binary. The
//! obstacle is `intended` if remote upgrades are disabled or a package manager owns the binary.
//!
//! Text that comes from a machine is printed through `plain`, which escapes control characters.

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
    pub server: Option<u64>,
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
            server: None,
            node: None,
            was_ready: false,
            status: Ok(Status::default()),
        }
    }
}

impl Machine {
    pub fn daemon(&self) -> Daemon<'_> {
        self.server.map_or(Daemon::Node(&self.name), Daemon::Server)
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

    fn runs(&self, version: &str) -> bool {
        self.status
            .as_ref()
            .is_ok_and(|status| status.version == version)
    }

    fn role(&self) -> &'static str {
        match (self.server, &self.node) {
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
    let checksum = target.checksums.get(status.architecture.as_str());
    match (checksum == Some(&status.sha256), &status.obstacle) {
        // The machine runs the target binary, but an interrupted run has not confirmed it.
        (true, _) if status.on_trial => Action::Upgrade,
        (true, _) => Action::Current,
        _ if status.on_trial => Action::Blocked("it has another binary on trial".to_owned()),
        (_, Some(obstacle)) if obstacle.intended => Action::Skip(obstacle.message.clone()),
        (_, Some(obstacle)) => Action::Blocked(obstacle.message.clone()),
        _ if checksum.is_none() => {
            Action::Blocked(format!("no file is for {}", status.architecture))
        }
        _ => Action::Upgrade,
    }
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
                if machine.server.is_none() && *action == Action::Upgrade {
                    *action = Action::Wait;
                }
            }
        }
        plan
    }

    /// Returns a skipped server that does not run the target release.
    fn skipped_old_server(&self) -> Option<&Machine> {
        let mut skipped = self.with(|action| matches!(action, Action::Skip(_)));
        skipped.find(|machine| machine.server.is_some() && !machine.runs(&self.version))
    }

    fn with(&self, matches: fn(&Action) -> bool) -> impl Iterator<Item = &Machine> {
        let found = self.machines.iter().filter(move |entry| matches(&entry.1));
        found.map(|(machine, _)| machine)
    }

    /// Returns the machines to upgrade. Those that an interrupted run left on trial come first,
    /// because their trials are about to time out.
    pub fn pending(&self) -> Vec<&Machine> {
        let mut pending = Vec::from_iter(self.with(|action| *action == Action::Upgrade));
        pending.sort_by_key(|machine| !machine.is_on_trial());
        pending
    }

    pub fn refuse_if_blocked(&self) -> anyhow::Result<()> {
        let blocked = self.with(|action| matches!(action, Action::Blocked(_)));
        let names = Vec::from_iter(blocked.map(|machine| plain(&machine.name)));
        anyhow::ensure!(
            names.is_empty(),
            "nothing was changed. Fix what the table says, or leave those machines out with --skip {}",
            names.join(",")
        );
        Ok(())
    }

    pub fn table(&self) -> String {
        let names = self.machines.iter().map(|(machine, _)| machine.name.len());
        let width = names.max().unwrap_or(0).clamp(7, 64);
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
            && self.with(|action| *action == Action::Wait).next().is_some()
        {
            anyhow::bail!(
                "the nodes wait for {server}: upgrade it to {version} on that machine, and run this command again"
            );
        }
        let skipped = self
            .with(|action| matches!(action, Action::Skip(_)))
            .count();
        match self.machines.len() - skipped {
            0 => anyhow::bail!(
                "every machine is skipped: on each one, install the newer package or replace the binary"
            ),
            _ if skipped == 0 => Ok(format!("All machines run this build of {version}.")),
            done => Ok(format!(
                "Machines that run this build of {version}: {done}. Skipped: {skipped}."
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_upgrade::protocol::Obstacle;

    /// Builds a machine from words joined by `+`. Without any, it is an x86 machine that runs the
    /// old binary, of version 1.0. `new` means that it runs the target binary, and `2.0` that it
    /// has the target's version.
    fn machine(server: Option<u64>, traits: &str) -> Machine {
        let has = |word| traits.split('+').any(|name| name == word);
        let pick = |word, yes: &str, no: &str| if has(word) { yes } else { no }.to_owned();
        let status = Status {
            version: pick("2.0", "2.0", "1.0"),
            architecture: pick("arm", "aarch64", "x86_64"),
            sha256: pick("new", "new", "old"),
            on_trial: has("trial"),
            obstacle: (has("packaged") || has("read-only")).then(|| Obstacle {
                intended: has("packaged"),
                message: "\u{1b}[2J".to_owned(),
            }),
            ..Status::default()
        };
        Machine {
            name: pick("skipped", "skipped", "other"),
            server,
            status: (!has("down")).then_some(status).ok_or_else(String::new),
            ..Machine::default()
        }
    }

    #[test]
    fn each_machine_gets_its_action() {
        let target = Target {
            version: "2.0".to_owned(),
            checksums: [("x86_64", "new".to_owned())].into(),
        };
        // The columns are the traits of a server and of a node, their expected actions, and whether
        // the command succeeds.
        #[rustfmt::skip]
        let cases = [
            ("", "", "Upgrade Upgrade", true),
            ("new", "new+trial", "Current Upgrade", true),
            ("new+packaged", "packaged", "Current Skip", true),
            ("", "down+skipped", "Upgrade Skip", true),
            ("packaged+2.0", "", "Skip Upgrade", true),
            ("packaged", "", "Skip Wait", false),
            ("down+skipped", "", "Skip Wait", false),
            ("packaged", "packaged", "Skip Skip", false),
            ("", "down", "Upgrade Blocked", false),
            ("read-only", "arm", "Blocked Blocked", false),
            ("trial", "arm+packaged", "Blocked Skip", false),
        ];
        for (server, node, expected, succeeds) in cases {
            let machines = vec![machine(Some(1), server), machine(None, node)];
            let plan = Plan::new(machines, &target, &["skipped".to_owned()]);
            let actions = plan
                .machines
                .iter()
                .map(|(_, action)| format!("{action:?}"));
            let actions = actions.map(|action| action.split('(').next().unwrap().to_owned());
            let found = Vec::from_iter(actions).join(" ");
            let is_ok = plan.refuse_if_blocked().is_ok() && plan.summary().is_ok();
            assert_eq!((&*found, is_ok), (expected, succeeds), "{server} {node}");
            assert!(!plan.table().contains('\u{1b}'));
        }
    }
}
