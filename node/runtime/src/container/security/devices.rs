//! The cgroup v2 device filter: limits which device nodes a container may create and open, no
//! matter where those nodes came from.
//!
//! On cgroup v1, libcontainer writes the rules to files. For cgroup v2, this file compiles the same
//! rules to an eBPF program. Upstream: runc libcontainer/cgroups/devices, with its default devices.
//!
//! `rules` reads the allowlist from the OCI specification, `compile` translates it, and
//! `attach_filter` loads the program and attaches it to the container's cgroup.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit, setrlimit};
use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, Spec};

// The kernel's bits for the kinds of access.
const MKNOD: u32 = 1;
const READ: u32 = 2;
const WRITE: u32 = 4;
const ALL: u32 = MKNOD | READ | WRITE;

// The kernel's numbers for the kinds of device.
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
    character(1, Some(3)),    // /dev/null
    character(1, Some(5)),    // /dev/zero
    character(1, Some(7)),    // /dev/full
    character(1, Some(8)),    // /dev/random
    character(1, Some(9)),    // /dev/urandom
    character(5, Some(0)),    // /dev/tty
    character(5, Some(2)),    // /dev/ptmx
    character(136, None),     // /dev/pts/*
    character(10, Some(200)), // /dev/net/tun
];

/// Denies the machine's console (5:1) in the cgroup v1 `directory`, unless `rules` allow it. This
/// is needed because libcontainer allows the console to every container.
pub fn deny_console(directory: &Path, rules: &[Rule]) -> io::Result<()> {
    let is_console =
        |rule: &Rule| rule.kind == CHARACTER && rule.major == Some(5) && rule.minor == Some(1);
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
    let to_u32 = |number: Option<i64>| number.and_then(|number| u32::try_from(number).ok());
    let letters = rule.access().as_deref().unwrap_or_default();
    let mut access = 0;
    for (letter, bit) in [('m', MKNOD), ('r', READ), ('w', WRITE)] {
        if letters.contains(letter) {
            access |= bit;
        }
    }
    Rule {
        kind: if kind == LinuxDeviceType::B {
            BLOCK
        } else {
            CHARACTER
        },
        major: to_u32(rule.major()),
        minor: to_u32(rule.minor()),
        access,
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

// The opcodes.
const LOAD: u8 = 0x61;
const COPY: u8 = 0xbc;
const SET: u8 = 0xb7;
const AND: u8 = 0x54;
const SHIFT_RIGHT: u8 = 0x74;
const JUMP_UNLESS_EQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;

// The registers. The kernel passes a pointer in `REQUEST`, and reads the verdict from `RESULT`.
const RESULT: u8 = 0;
const REQUEST: u8 = 1;
const KIND: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

// The verdicts.
const DENY: u32 = 0;
const ALLOW: u32 = 1;

impl Instruction {
    /// Combines or compares `register` with a constant. The offset of a jump is set afterwards.
    const fn with_constant(code: u8, register: u8, constant: u32) -> Self {
        Self {
            code,
            registers: register,
            offset: 0,
            value: constant.cast_signed(),
        }
    }

    /// Loads the 32 bits at the byte `offset` of the request.
    const fn load(to: u8, offset: i16) -> Self {
        Self {
            code: LOAD,
            registers: to | (REQUEST << 4),
            offset,
            value: 0,
        }
    }

    const fn copy(to: u8, from: u8) -> Self {
        Self {
            code: COPY,
            registers: to | (from << 4),
            offset: 0,
            value: 0,
        }
    }

    const fn exit() -> Self {
        Self {
            code: EXIT,
            registers: 0,
            offset: 0,
            value: 0,
        }
    }
}

/// Compiles a program that allows a request if a single rule allows every requested kind of access.
/// A request consists of three 32-bit words: `access << 16 | kind`, `major` and `minor`.
fn compile(rules: &[Rule]) -> Vec<Instruction> {
    let mut program = vec![
        Instruction::load(KIND, 0),
        Instruction::copy(ACCESS, KIND),
        Instruction::with_constant(SHIFT_RIGHT, ACCESS, 16),
        Instruction::with_constant(AND, KIND, 0xffff),
        Instruction::load(MAJOR, 4),
        Instruction::load(MINOR, 8),
    ];
    for rule in rules {
        program.extend(compile_rule(rule));
    }
    // No rule has matched.
    program.push(Instruction::with_constant(SET, RESULT, DENY));
    program.push(Instruction::exit());
    program
}

/// The rule that allows reading the block device 8:16 becomes:
///
/// ```text
/// if KIND != BLOCK, go to the next rule
/// RESULT = ACCESS & (MKNOD | WRITE)         the requested access that the rule does not allow
/// if RESULT != 0, go to the next rule
/// if MAJOR != 8, go to the next rule
/// if MINOR != 16, go to the next rule
/// return ALLOW
/// ```
fn compile_rule(rule: &Rule) -> Vec<Instruction> {
    let forbidden_access = ALL & !rule.access;
    let mut steps = vec![
        Instruction::with_constant(JUMP_UNLESS_EQUAL, KIND, rule.kind),
        Instruction::copy(RESULT, ACCESS),
        Instruction::with_constant(AND, RESULT, forbidden_access),
        Instruction::with_constant(JUMP_UNLESS_EQUAL, RESULT, 0),
    ];
    if let Some(major) = rule.major {
        steps.push(Instruction::with_constant(JUMP_UNLESS_EQUAL, MAJOR, major));
    }
    if let Some(minor) = rule.minor {
        steps.push(Instruction::with_constant(JUMP_UNLESS_EQUAL, MINOR, minor));
    }
    steps.push(Instruction::with_constant(SET, RESULT, ALLOW));
    steps.push(Instruction::exit());
    // Each jump skips the rule's remaining instructions, of which there are fewer than eight.
    for (remaining, step) in steps.iter_mut().rev().enumerate() {
        if step.code == JUMP_UNLESS_EQUAL {
            step.offset = i16::try_from(remaining).unwrap_or_default();
        }
    }
    steps
}

/// `BPF_PROG_LOAD`'s part of `union bpf_attr`.
#[repr(C)]
struct Load {
    program_type: u32,
    instruction_count: u32,
    program: u64,
    license: u64,
    log: [u64; 2],
    version: u32,
    flags: u32,
    name: [u8; 16],
    interface_index: u32,
    expected_attach_type: u32,
}

/// `BPF_PROG_ATTACH`'s part of `union bpf_attr`.
#[repr(C)]
struct Attach {
    cgroup_fd: u32,
    program_fd: u32,
    attach_type: u32,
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
    let program = compile(rules);
    let load = Load {
        program_type: CGROUP_DEVICE_PROGRAM,
        instruction_count: u32::try_from(program.len()).map_err(io::Error::other)?,
        program: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        log: [0; 2],
        version: 0,
        flags: 0,
        name: *b"caravel_devices\0",
        interface_index: 0,
        expected_attach_type: 0,
    };
    // Kernels before 5.11 count eBPF programs against `RLIMIT_MEMLOCK`, so lift it while loading.
    let (soft, hard) = getrlimit(Resource::RLIMIT_MEMLOCK)?;
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY);
    let load_result = bpf(PROG_LOAD, &load);
    let _ = setrlimit(Resource::RLIMIT_MEMLOCK, soft, hard);
    // SAFETY: the kernel has just made this descriptor, and nobody else holds it.
    let loaded = unsafe { OwnedFd::from_raw_fd(load_result?) };
    let cgroup = File::open(directory)?;
    let attach = Attach {
        cgroup_fd: cgroup.as_raw_fd().cast_unsigned(),
        program_fd: loaded.as_raw_fd().cast_unsigned(),
        attach_type: CGROUP_DEVICE,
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
        let request = [access << 16 | kind, major, minor];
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
                LOAD => registers[to] = request[usize::try_from(offset).unwrap() / 4],
                COPY => registers[to] = registers[from],
                SET => registers[to] = value,
                AND => registers[to] &= value,
                SHIFT_RIGHT => registers[to] >>= value,
                JUMP_UNLESS_EQUAL if registers[to] != value => {
                    at += usize::try_from(offset).unwrap()
                }
                JUMP_UNLESS_EQUAL => {}
                EXIT => return registers[usize::from(RESULT)] == ALLOW,
                other => panic!("{other:x}"),
            }
        }
    }

    /// A rule that allows or denies all access to all devices.
    fn all_devices(allow: bool) -> LinuxDeviceCgroup {
        let rule = LinuxDeviceCgroupBuilder::default()
            .allow(allow)
            .typ(LinuxDeviceType::A)
            .access("rwm".to_owned())
            .build();
        rule.unwrap()
    }

    fn read_only_disk(major: i64, minor: i64) -> LinuxDeviceCgroup {
        let mut rule = LinuxDeviceCgroupBuilder::default()
            .allow(true)
            .typ(LinuxDeviceType::B)
            .access("r".to_owned())
            .build()
            .unwrap();
        rule.set_major(Some(major));
        rule.set_minor(Some(minor));
        rule
    }

    fn spec_with(rules: Vec<LinuxDeviceCgroup>) -> Spec {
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
        let (allow_all, deny_all) = (all_devices(true), all_devices(false));
        assert_eq!(rules(&spec_with(vec![allow_all])), None);
        let given = spec_with(vec![deny_all, read_only_disk(8, 16)]);
        let program = compile(&rules(&given).unwrap());
        // Columns: the case, the device's kind, the access, the major and minor number, and whether
        // the access is allowed.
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
