//! Tests how a daemon receives, verifies and starts a new binary in an upgrade. The binaries are
//! shell scripts in a temporary directory.

use super::*;
use std::fs;

/// A binary that passes verification, which runs the binary and expects it to print its version.
const GOOD_BINARY: &[u8] = b"#!/bin/sh\necho 9.9.9\n";

struct Machine {
    directory: tempfile::TempDir,
    installer: Installer,
}

impl Machine {
    fn accepting_upgrades() -> Self {
        Self::new(false)
    }

    fn opted_out() -> Self {
        Self::new(true)
    }

    fn new(disable_remote_upgrade: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let installer = Installer::new(Settings {
            daemon: "node",
            installed: directory.path().join("caravel"),
            disabled: disable_remote_upgrade,
            level: 2,
        });
        Self {
            directory,
            installer,
        }
    }

    async fn call(&self, call: Call, body: &[u8]) -> Result<Status, String> {
        let served = self.installer.serve(&call, body).await;
        served.map_err(|error| error.to_string())
    }

    /// Uploads `part` at `offset`, as a piece of the binary `program`.
    async fn upload(&self, program: &[u8], offset: usize, part: &[u8]) -> Result<Status, String> {
        let call = Call::Upload {
            checksum: checksum(program),
            offset: offset as u64,
            size: program.len() as u64,
        };
        self.call(call, part).await
    }

    async fn start(&self, program: &[u8]) -> Result<Status, String> {
        // The duration is the time after which an unconfirmed upgrade is rolled back.
        let call = Call::Start(checksum(program), Duration::from_secs(1));
        self.call(call, &[]).await
    }

    /// Whether the installer has requested no restart, and has left no file behind.
    fn is_untouched(&self) -> bool {
        self.installer.order().is_none() && fs::read_dir(&self.directory).unwrap().count() == 0
    }
}

fn checksum(program: &[u8]) -> Checksum {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, program).unwrap();
    Checksum::of(file.path()).unwrap()
}

#[track_caller]
fn assert_refused(result: Result<Status, String>, expected: &str) {
    let error = result.unwrap_err();
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
async fn starting_the_running_program_again_does_nothing() {
    let machine = Machine::accepting_upgrades();
    machine
        .installer
        .running_checksum
        .get_or_init(|| checksum(GOOD_BINARY));
    machine.start(GOOD_BINARY).await.unwrap();
    assert!(machine.is_untouched());
}

#[tokio::test]
async fn only_a_whole_and_verified_program_is_started() {
    let machine = Machine::accepting_upgrades();
    machine
        .upload(GOOD_BINARY, 0, &GOOD_BINARY[..5])
        .await
        .unwrap();
    assert_refused(
        machine.upload(GOOD_BINARY, 6, &GOOD_BINARY[6..]).await,
        "only 5 bytes",
    );
    assert_refused(
        machine.upload(GOOD_BINARY, 5, GOOD_BINARY).await,
        "past the end",
    );
    assert_refused(machine.upload(b"other", 2, b"her").await, "another upgrade");
    // A part may be uploaded again, after which the binary must be verified again.
    for _ in 0..2 {
        machine
            .upload(GOOD_BINARY, 5, &GOOD_BINARY[5..])
            .await
            .unwrap();
        assert_refused(
            machine.start(GOOD_BINARY).await,
            "not uploaded and verified",
        );
        let status = machine.call(Call::Verify(checksum(GOOD_BINARY)), &[]).await;
        let version = status.unwrap().upload.unwrap().version;
        assert_eq!(version.as_deref(), Some("9.9.9"));
    }
    assert_refused(machine.start(b"other").await, "not uploaded");
    machine.start(GOOD_BINARY).await.unwrap();
    assert!(machine.installer.restart_request.is_cancelled());
    assert_refused(
        machine.upload(GOOD_BINARY, 0, GOOD_BINARY).await,
        "in progress",
    );
    // Starting the new binary does not install it yet.
    assert!(!machine.installer.staging.installed.exists());
}

#[tokio::test]
async fn a_bad_program_is_deleted() {
    let fails = b"#!/bin/sh\necho unknown key >&2; exit 1\n";
    for (program, sent, expected) in [
        (GOOD_BINARY, &GOOD_BINARY[..9], "has the SHA-256"),
        (fails, fails, "(exit status: 1): unknown key"),
        (b"#!/absent\n", b"#!/absent\n", "run the new binary"),
    ] {
        let machine = Machine::accepting_upgrades();
        machine.upload(program, 0, sent).await.unwrap();
        let verified = machine.call(Call::Verify(checksum(program)), &[]).await;
        assert_refused(verified, expected);
        assert_refused(machine.start(program).await, "not uploaded");
        assert!(machine.is_untouched());
    }
}

#[tokio::test]
async fn a_machine_that_opted_out_stores_nothing() {
    let machine = Machine::opted_out();
    let status = machine.call(Call::Inspect, &[]).await.unwrap();
    // The obstacle to an upgrade is reported as deliberate, and not as a fault.
    assert!(status.obstacle.unwrap().intended);
    assert_refused(
        machine.upload(GOOD_BINARY, 0, GOOD_BINARY).await,
        "disable-remote",
    );
    assert_refused(
        machine.upload(GOOD_BINARY, 1, &GOOD_BINARY[1..]).await,
        "interrupted",
    );
    assert!(machine.is_untouched());
}
