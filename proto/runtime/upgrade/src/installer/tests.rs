//! Uploads to an installer whose program is a file in a temporary directory.

use super::*;
use std::fs;

const WORKS: &[u8] = b"#!/bin/sh\necho 9.9.9\n";

struct Machine {
    directory: tempfile::TempDir,
    installer: Installer,
}

impl Machine {
    fn new(disabled: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let installer = Installer::new(Settings {
            daemon: "node",
            installed: directory.path().join("caravel"),
            disabled,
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

    async fn upload(&self, program: &[u8], offset: usize, part: &[u8]) -> Result<Status, String> {
        let call = Call::Upload {
            checksum: checksum(program),
            offset: offset as u64,
            size: program.len() as u64,
        };
        self.call(call, part).await
    }

    async fn start(&self, program: &[u8]) -> Result<Status, String> {
        let call = Call::Start(checksum(program), Duration::from_secs(1));
        self.call(call, &[]).await
    }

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
    let machine = Machine::new(false);
    machine.installer.running.get_or_init(|| checksum(WORKS));
    machine.start(WORKS).await.unwrap();
    assert!(machine.is_untouched());
}

#[tokio::test]
async fn only_a_whole_and_verified_program_is_started() {
    let machine = Machine::new(false);
    machine.upload(WORKS, 0, &WORKS[..5]).await.unwrap();
    assert_refused(machine.upload(WORKS, 6, &WORKS[6..]).await, "only 5 bytes");
    assert_refused(machine.upload(WORKS, 5, WORKS).await, "past the end");
    assert_refused(machine.upload(b"other", 2, b"her").await, "another upgrade");
    for _ in 0..2 {
        machine.upload(WORKS, 5, &WORKS[5..]).await.unwrap();
        assert_refused(machine.start(WORKS).await, "not uploaded and verified");
        let status = machine.call(Call::Verify(checksum(WORKS)), &[]).await;
        let version = status.unwrap().upload.unwrap().version;
        assert_eq!(version.as_deref(), Some("9.9.9"));
    }
    assert_refused(machine.start(b"other").await, "not uploaded");
    machine.start(WORKS).await.unwrap();
    assert!(machine.installer.restart.is_cancelled());
    assert_refused(machine.upload(WORKS, 0, WORKS).await, "in progress");
    assert!(!machine.installer.staging.installed.exists());
}

#[tokio::test]
async fn a_bad_program_is_deleted() {
    let fails = b"#!/bin/sh\necho unknown key >&2; exit 1\n";
    for (program, sent, expected) in [
        (WORKS, &WORKS[..9], "has the SHA-256"),
        (fails, fails, "(exit status: 1): unknown key"),
        (b"#!/absent\n", b"#!/absent\n", "run the new binary"),
    ] {
        let machine = Machine::new(false);
        machine.upload(program, 0, sent).await.unwrap();
        let verified = machine.call(Call::Verify(checksum(program)), &[]).await;
        assert_refused(verified, expected);
        assert_refused(machine.start(program).await, "not uploaded");
        assert!(machine.is_untouched());
    }
}

#[tokio::test]
async fn a_machine_that_opted_out_stores_nothing() {
    let machine = Machine::new(true);
    let status = machine.call(Call::Inspect, &[]).await.unwrap();
    assert!(status.obstacle.unwrap().intended);
    assert_refused(machine.upload(WORKS, 0, WORKS).await, "disable-remote");
    assert_refused(machine.upload(WORKS, 1, &WORKS[1..]).await, "interrupted");
    assert!(machine.is_untouched());
}
