//! Checks the cgroup controllers. A Raspberry Pi's firmware disables the memory controller unless `cmdline.txt` enables it.

use std::fs;
use std::path::Path;

use super::{Finding, finding};

/// Each controller's name, with the label of its finding.
const CONTROLLERS: [(&str, &str); 5] = [
    ("cpu", "cgroup cpu"),
    ("memory", "cgroup memory"),
    ("pids", "cgroup pids"),
    ("cpuset", "cgroup cpuset"),
    ("devices", "cgroup devices"),
];
const USUAL_CMDLINE_FILE: &str = "boot/firmware/cmdline.txt";
/// The locations of `cmdline.txt`, with those of the newest systems first. The order matters,
/// because Raspberry Pi OS 12 leaves a stub at the old path.
const CMDLINE_FILES: [&str; 3] = [
    "boot/firmware/current/cmdline.txt",
    USUAL_CMDLINE_FILE,
    "boot/cmdline.txt",
];

/// Checks each controller. `root` is the root of the file system, which tests replace with a
/// temporary directory.
pub(super) fn findings(root: &Path) -> Vec<Finding> {
    let check = |(name, label)| {
        let enabled = is_enabled(root, name);
        let found = if enabled { "yes" } else { "not enabled" };
        let is_required = name != "cpuset";
        finding(label, enabled, is_required, found, &remedy(root, name))
    };
    CONTROLLERS.map(check).into()
}

fn read(root: &Path, path: &str) -> String {
    fs::read_to_string(root.join(path)).unwrap_or_default()
}

fn is_enabled(root: &Path, name: &str) -> bool {
    // The fourth column of /proc/cgroups says whether the controller is enabled.
    let is_enabled_in_v1 = read(root, "proc/cgroups").lines().any(|line| {
        let mut words = line.split_whitespace();
        words.next() == Some(name) && words.nth(2) == Some("1")
    });
    let v2_controllers = read(root, "sys/fs/cgroup/cgroup.controllers");
    // v2 has no devices controller: BPF programs do its job.
    is_enabled_in_v1
        || name == "devices"
        || v2_controllers
            .split_whitespace()
            .any(|listed| listed == name)
}

fn remedy(root: &Path, name: &str) -> String {
    let model = read(root, "sys/firmware/devicetree/base/model");
    if name == "memory" && model.starts_with("Raspberry Pi") {
        let mut files = CMDLINE_FILES.into_iter();
        let file = files.find(|file| root.join(file).exists());
        return format!(
            "a Raspberry Pi boots without it: add `cgroup_memory=1 cgroup_enable=memory` to the end of the single line in /{}, and reboot",
            file.unwrap_or(USUAL_CMDLINE_FILE)
        );
    }
    let command_line = read(root, "proc/cmdline");
    let mut disabled = command_line
        .split_whitespace()
        .filter_map(|word| word.strip_prefix("cgroup_disable="))
        .flat_map(|names| names.split(','));
    if disabled.any(|listed| listed == name) {
        return format!(
            "remove {name} from cgroup_disable on the kernel's command line, and reboot"
        );
    }
    format!(
        "use a kernel with this controller; on some ARM boards, add cgroup_enable={name} to the kernel's command line"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_memory_controller_is_named_with_its_fix() {
        let pi = (
            "sys/firmware/devicetree/base/model",
            "Raspberry Pi 5 Model B Rev 1.0\0",
        );
        let v2 = "sys/fs/cgroup/cgroup.controllers";
        let disabled = ("proc/cmdline", "quiet cgroup_disable=hugetlb,memory\n");
        let (old, new) = (("boot/cmdline.txt", ""), ("boot/firmware/cmdline.txt", ""));
        for (files, expected) in [
            (vec![pi, (v2, "cpu memory pids\n")], None),
            (vec![pi, ("proc/cgroups", "memory\t4\t90\t1\n")], None),
            (
                vec![pi, disabled, old, new, (v2, "cpu pids\n")],
                Some(
                    "cgroup_enable=memory` to the end of the single line in /boot/firmware/cmdline.txt,",
                ),
            ),
            (
                vec![pi, old, ("proc/cgroups", "memory\t0\t90\t0\n")],
                Some(" /boot/cmdline.txt,"),
            ),
            (vec![disabled], Some("remove memory from cgroup_disable")),
            (vec![], Some("use a kernel with this controller")),
        ] {
            let root = tempfile::tempdir().unwrap();
            for (path, text) in &files {
                let path = root.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            let memory = findings(root.path()).remove(1);
            assert_eq!(memory.ok, expected.is_none(), "{files:?}");
            let remedy = memory.remedy.unwrap_or_default();
            assert!(remedy.contains(expected.unwrap_or_default()), "{remedy}");
        }
    }
}
