//! The cgroup v2 device filter: limits which device nodes a container may create and open, no
//! matter where those nodes came from.
//!
//! On cgroup v1, libcontainer writes the rules to files. For cgroup v2, this file compiles the same
//! rules to an eBPF program. Upstream: runc libcontainer/cgroups/devices, with its default devices.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, Spec};

const MKNOD: u32 = 1;
const READ: u32 = 2;
const WRITE: u32 = 4;
const ALL: u32 = MKNOD | READ | WRITE;

const BLOCK: u32 = 1;
const CHARACTER: u32 = 2;

/// An allowed access to a set of devices. An absent major or minor number is a wildcard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    kind: u32,
    major: Option<u32>,
    minor: Option<u32>,
    access: u32,
}

const fn character(major: u32, minor: Option<u32>) -> Rule {
    Rule {
        kind: CHARACTER,
        major: Some(major),
        minor,
        access: ALL,
    }
}

const fn mknod_any(kind: u32) -> Rule {
    Rule {
        kind,
        major: None,
        minor: None,
        access: MKNOD,
    }
}

/// The rules that every container gets, as under runc. A container may create any device node, but
/// may open only the devices that are listed here.
const DEFAULT_RULES: &[Rule] = &[
    mknod_any(CHARACTER),
    mknod_any(BLOCK),
    // null, zero, full, random, urandom; tty, ptmx; pts; net/tun
    character(1, Some(3)),
    character(1, Some(5)),
    character(1, Some(7)),
    character(1, Some(8)),
    character(1, Some(9)),
    character(5, Some(0)),
    character(5, Some(2)),
    character(136, None),
    character(10, Some(200)),
];

/// Denies the machine's console in the cgroup v1 `directory`, unless `rules` allow it. This is
/// needed because libcontainer allows the console to every container.
pub fn deny_console(directory: &Path, rules: &[Rule]) -> io::Result<()> {
    let is_console =
        |rule: &Rule| (rule.kind, rule.major, rule.minor) == (CHARACTER, Some(5), Some(1));
    let file = directory.join("devices.deny");
    if rules.iter().any(is_console) || !file.exists() {
        return Ok(());
    }
    std::fs::write(file, "c 5:1 rwm")
}

/// The container's allowlist, or `None` if it may use every device.
pub fn rules(oci: &Spec) -> Option<Vec<Rule>> {
    let resources = oci.linux().as_ref()?.resources().as_ref()?;
    let mut is_restricted = false;
    let mut allowed = Vec::new();
    for rule in resources.devices().iter().flatten() {
        match rule.typ().unwrap_or_default() {
            // `A` means all devices. Such a rule overrides all earlier rules.
            LinuxDeviceType::A => {
                is_restricted = !rule.allow();
                allowed.clear();
            }
            kind if rule.allow() => allowed.push(convert_rule(kind, rule)),
            _ => {}
        }
    }
    allowed.extend(DEFAULT_RULES);
    is_restricted.then_some(allowed)
}

fn convert_rule(kind: LinuxDeviceType, rule: &LinuxDeviceCgroup) -> Rule {
    let number = |number: Option<i64>| number.and_then(|number| u32::try_from(number).ok());
    let access = rule.access().as_deref().unwrap_or_default();
    let letters = [('m', MKNOD), ('r', READ), ('w', WRITE)];
    let given = letters
        .iter()
        .filter(|(letter, _)| access.contains(*letter));
    Rule {
        kind: if kind == LinuxDeviceType::B {
            BLOCK
        } else {
            CHARACTER
        },
        major: number(rule.major()),
        minor: number(rule.minor()),
        access: given.map(|(_, bit)| bit).sum(),
    }
}

/// One eBPF instruction, in the kernel's memory layout.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Instruction {
    code: u8,
    /// The destination register in the low four bits, and the source register in the high four.
    registers: u8,
    offset: i16,
    value: i32,
}

const LOAD: u8 = 0x61;
const COPY: u8 = 0xbc;
const SET: u8 = 0xb7;
const AND: u8 = 0x54;
const SHIFT_RIGHT: u8 = 0x74;
const JUMP_UNLESS_EQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;

const fn instruction(code: u8, to: u8, from: u8, offset: i16, value: u32) -> Instruction {
    Instruction {
        code,
        registers: to | from << 4,
        offset,
        value: value.cast_signed(),
    }
}

/// Compiles the rules. The program receives a pointer to (access << 16 | kind, major, minor) in
/// register 1, and returns 1 if a single rule allows every requested kind of access.
fn program(rules: &[Rule]) -> Vec<Instruction> {
    const RESULT: u8 = 0;
    const KIND: u8 = 2;
    const ACCESS: u8 = 3;
    const MAJOR: u8 = 4;
    const MINOR: u8 = 5;
    let mut program = vec![
        instruction(LOAD, KIND, 1, 0, 0),
        instruction(COPY, ACCESS, KIND, 0, 0),
        instruction(SHIFT_RIGHT, ACCESS, 0, 0, 16),
        instruction(AND, KIND, 0, 0, 0xffff),
        instruction(LOAD, MAJOR, 1, 4, 0),
        instruction(LOAD, MINOR, 1, 8, 0),
    ];
    for rule in rules {
        let mut steps = vec![
            instruction(JUMP_UNLESS_EQUAL, KIND, 0, 0, rule.kind),
            instruction(COPY, RESULT, ACCESS, 0, 0),
            instruction(AND, RESULT, 0, 0, ALL & !rule.access),
            instruction(JUMP_UNLESS_EQUAL, RESULT, 0, 0, 0),
        ];
        let numbers = [(MAJOR, rule.major), (MINOR, rule.minor)];
        steps.extend(numbers.iter().filter_map(|(register, number)| {
            number.map(|number| instruction(JUMP_UNLESS_EQUAL, *register, 0, 0, number))
        }));
        steps.push(instruction(SET, RESULT, 0, 0, 1));
        steps.push(instruction(EXIT, 0, 0, 0, 0));
        let length = steps.len();
        for (at, step) in steps.iter_mut().enumerate() {
            if step.code == JUMP_UNLESS_EQUAL {
                // A mismatch jumps to the next rule. The offset fits, because a rule has at most eight instructions.
                step.offset = i16::try_from(length - at - 1).unwrap_or_default();
            }
        }
        program.extend(steps);
    }
    program.push(instruction(SET, RESULT, 0, 0, 0));
    program.push(instruction(EXIT, 0, 0, 0, 0));
    program
}

/// `BPF_PROG_LOAD`'s part of `union bpf_attr`.
#[repr(C)]
struct Load {
    kind: u32,
    length: u32,
    program: u64,
    license: u64,
    log: [u64; 2],
    version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    attached_as: u32,
}

/// `BPF_PROG_ATTACH`'s part of `union bpf_attr`.
#[repr(C)]
struct Attach {
    group: u32,
    program: u32,
    kind: u32,
    flags: u32,
}

const PROG_LOAD: libc::c_long = 5;
const PROG_ATTACH: libc::c_long = 8;
const CGROUP_DEVICE_PROGRAM: u32 = 15;
const CGROUP_DEVICE: u32 = 6;
/// With this flag, the filters of ancestor cgroups apply too.
const ALLOW_MULTI: u32 = 2;

fn bpf<T>(command: libc::c_long, attributes: &T) -> io::Result<i32> {
    // SAFETY: the kernel reads only `size_of::<T>()` bytes of `attributes`, and the memory that the
    // attributes point to outlives the call.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, attributes, std::mem::size_of::<T>()) };
    match i32::try_from(result) {
        Ok(result) if result >= 0 => Ok(result),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Attaches a device filter to the cgroup at `directory`. The filter denies everything that `rules`
/// do not allow.
pub fn attach_filter(directory: &Path, rules: &[Rule]) -> io::Result<()> {
    let program = program(rules);
    let load = Load {
        kind: CGROUP_DEVICE_PROGRAM,
        length: u32::try_from(program.len()).map_err(io::Error::other)?,
        program: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        log: [0; 2],
        version: 0,
        flags: 0,
        name: *b"caravel_devices\0",
        interface: 0,
        attached_as: 0,
    };
    // Kernels before 5.11 count eBPF programs against `RLIMIT_MEMLOCK`, so lift it while loading.
    let limit = getrlimit(Resource::RLIMIT_MEMLOCK)?;
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY);
    let loaded = bpf(PROG_LOAD, &load);
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, limit.0, limit.1);
    // SAFETY: the kernel has just made this descriptor, and nobody else holds it.
    let loaded = unsafe { OwnedFd::from_raw_fd(loaded?) };
    let group = File::open(directory)?;
    let attach = Attach {
        group: group.as_raw_fd().cast_unsigned(),
        program: loaded.as_raw_fd().cast_unsigned(),
        kind: CGROUP_DEVICE,
        flags: ALLOW_MULTI,
    };
    bpf(PROG_ATTACH, &attach).map(drop)
}

/// Whether `uid_map` is that of the initial user namespace. In any other user namespace, no process
/// can create device nodes or load eBPF programs.
pub fn is_initial_user_namespace(uid_map: &str) -> bool {
    uid_map.split_whitespace().eq(["0", "0", "4294967295"])
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use oci_spec::runtime::{LinuxBuilder, LinuxDeviceCgroupBuilder, LinuxResourcesBuilder};

    use super::*;

    /// An eBPF interpreter for the instructions that these programs use.
    fn run(program: &[Instruction], kind: u32, access: u32, major: u32, minor: u32) -> bool {
        let given = [access << 16 | kind, major, minor];
        let mut registers = [0u32; 16];
        let mut at = 0;
        loop {
            let Instruction {
                code,
                registers: used,
                offset,
                value,
            } = program[at];
            let (to, from) = (usize::from(used & 15), usize::from(used >> 4));
            let value = value.cast_unsigned();
            at += 1;
            match code {
                LOAD => registers[to] = given[usize::try_from(offset).unwrap() / 4],
                COPY => registers[to] = registers[from],
                SET => registers[to] = value,
                AND => registers[to] &= value,
                SHIFT_RIGHT => registers[to] >>= value,
                JUMP_UNLESS_EQUAL if registers[to] != value => {
                    at += usize::try_from(offset).unwrap()
                }
                JUMP_UNLESS_EQUAL => {}
                EXIT => return registers[0] == 1,
                other => panic!("{other:x}"),
            }
        }
    }

    /// A device rule: whether it allows or denies, the type, the major and minor number, and the
    /// access.
    type Rule<'a> = (bool, LinuxDeviceType, Option<i64>, Option<i64>, &'a str);

    fn spec(rules: &[Rule<'_>]) -> Spec {
        let rules: Vec<LinuxDeviceCgroup> = rules
            .iter()
            .map(|(allow, kind, major, minor, access)| {
                let mut rule = LinuxDeviceCgroupBuilder::default()
                    .allow(*allow)
                    .typ(*kind)
                    .access((*access).to_owned())
                    .build()
                    .unwrap();
                rule.set_major(*major);
                rule.set_minor(*minor);
                rule
            })
            .collect();
        let resources = LinuxResourcesBuilder::default().devices(rules).build();
        let linux = LinuxBuilder::default()
            .resources(resources.unwrap())
            .build();
        let mut spec = Spec::default();
        spec.set_linux(Some(linux.unwrap()));
        spec
    }

    #[test]
    fn only_assigned_and_default_devices_can_be_opened() {
        use LinuxDeviceType::{A, B};
        assert_eq!(rules(&spec(&[(true, A, None, None, "rwm")])), None);
        let given = spec(&[
            (false, A, None, None, "rwm"),
            (true, B, Some(8), Some(16), "r"),
        ]);
        let program = program(&rules(&given).unwrap());
        for (what, kind, access, major, minor, allowed) in [
            ("read the assigned disk", BLOCK, READ, 8, 16, true),
            (
                "write to the assigned disk",
                BLOCK,
                READ | WRITE,
                8,
                16,
                false,
            ),
            (
                "create a device node for another disk",
                BLOCK,
                MKNOD,
                8,
                0,
                true,
            ),
            ("read another disk", BLOCK, READ, 8, 0, false),
            ("/dev/null", CHARACTER, READ | WRITE, 1, 3, true),
            ("/dev/mem", CHARACTER, READ, 1, 1, false),
            ("a terminal", CHARACTER, READ | WRITE, 136, 7, true),
        ] {
            assert_eq!(run(&program, kind, access, major, minor), allowed, "{what}");
        }
    }

    #[test]
    fn the_kernel_enforces_the_filter() {
        if caravel_support::skip::without_root() {
            return;
        }
        let roots = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
        let root = roots
            .iter()
            .map(Path::new)
            .find(|root| root.join("cgroup.controllers").exists());
        let Some(root) = root else {
            return caravel_support::skip::report("needs cgroup v2");
        };
        let group = root.join(format!("caravel-fence-{}", std::process::id()));
        if std::fs::create_dir(&group).is_err() {
            return caravel_support::skip::report("needs a writable cgroup v2 hierarchy");
        }
        attach_filter(&group, &[character(1, Some(3))]).unwrap();
        let opens = |device: &str| {
            let enter = format!(
                "echo $$ > {}/cgroup.procs && exec < {device}",
                group.display()
            );
            let shell = Command::new("sh")
                .args(["-c", &enter])
                .stderr(Stdio::null())
                .status();
            shell.unwrap().success()
        };
        let opened = (opens("/dev/null"), opens("/dev/zero"));
        std::fs::remove_dir(&group).unwrap();
        assert_eq!(opened, (true, false));
    }

    #[test]
    fn the_initial_user_namespace_is_recognized() {
        assert!(is_initial_user_namespace(
            "         0          0 4294967295\n"
        ));
        assert!(!is_initial_user_namespace(
            "         0     100000      65536\n"
        ));
    }
}
