//! Recovers the containers' state when the daemon starts, and frees the disk space of exited
//! containers.
//!
//! A container has a *state directory* in `/run`, which a reboot normally clears, and a *layer
//! directory* on disk. The layer directory holds the writable layer and the *run record*, which
//! says in which boot the container started and how it exited. For example, a record from an
//! earlier boot without an exit status means that the reboot interrupted the container.
//!
//! A *shim* is the process that starts and supervises one container.

use std::io;
use std::path::Path;

use jiff::Timestamp;

use super::cleaner::{remove, unmount_all, unmount_volumes};
use super::names;
use crate::disk::paths::{self, Paths, read_json};
use crate::disk::record::{self, Record};
use crate::spec::ContainerSpec;
use crate::state::{Exit, Started};

/// Runs the recovery, with blocking I/O. Errors are only logged, because a node with a full disk
/// must still start.
pub(super) fn recover(paths: &Paths, boot_id: &str, now: Timestamp) {
    for id in names(&paths.containers()).unwrap_or_default() {
        if let Err(error) = discard_unstarted(paths, &id) {
            tracing::warn!(container = id, %error, "unstarted container not removed");
        }
    }
    for id in names(&paths.layers()).unwrap_or_default() {
        if let Err(error) = recover_one(paths, &id, boot_id, now) {
            tracing::warn!(container = id, %error, "run record not recovered");
        }
    }
}

/// Removes a container that had no shim yet when the previous daemon stopped. The container never
/// ran, so it must not count as a run. Once it is removed, even a pod with `restartPolicy: Never`
/// gets another attempt.
fn discard_unstarted(paths: &Paths, id: &str) -> io::Result<()> {
    let state_dir = paths.container(id);
    // The spec is renamed to `withdrawn.json` before anything is deleted. That file is already
    // there if an earlier recovery was interrupted.
    let (spec, withdrawn_spec) = (
        state_dir.join(paths::SPEC),
        state_dir.join("withdrawn.json"),
    );
    let has_shim = || state_dir.join(paths::SHIM_PID).try_exists();
    if !spec.try_exists()? && !withdrawn_spec.try_exists()? {
        // The state directory's creation or removal was interrupted. A record, if there is one,
        // belongs to a container that really ran, so it is kept.
        return if is_container_id(id) {
            remove(&state_dir)
        } else {
            Ok(())
        };
    }
    if has_shim()? {
        return Ok(());
    }
    // A shim may be starting right now. It writes `SHIM_PID` and then reads the spec, so rename the
    // spec and check again: either `SHIM_PID` exists, or the shim finds no spec and starts nothing.
    if spec.try_exists()? {
        caravel_host::files::rename(&spec, &withdrawn_spec)?;
        if has_shim()? {
            return caravel_host::files::rename(withdrawn_spec, spec);
        }
    }
    remove(&paths.layer(id))?;
    remove(&state_dir)
}

/// Whether a name looks like a container ID. The node's directories may hold other files too.
fn is_container_id(name: &str) -> bool {
    matches!(name.len(), 32 | 64) && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Brings one layer directory and its record up to date. `boot_id` identifies the current boot.
fn recover_one(paths: &Paths, id: &str, boot_id: &str, now: Timestamp) -> io::Result<()> {
    let (state_dir, layer) = (paths.container(id), paths.layer(id));
    let mut record = match Record::load(&layer) {
        // Only the daemon has restarted, so the container may still be running.
        Some(record) if state_dir.exists() && record.boot_id == boot_id => {
            return copy_exit(&state_dir, &layer);
        }
        // The record is from an earlier boot, or its state directory is gone.
        Some(record) => record,
        // An earlier release started this container, and wrote no record.
        None if state_dir.exists() => return adopt(&state_dir, &layer, boot_id, now),
        // Nothing refers to this layer any more.
        None if is_container_id(id) => return remove(&layer),
        // The directory does not belong to a container.
        None => return Ok(()),
    };
    // The container no longer runs. Free its disk space, and keep only its record.
    if state_dir.exists() {
        // The state directory survived the reboot. Its process IDs now belong to other processes.
        unmount_all(&state_dir.join(paths::ROOTFS))?;
        remove(&state_dir)?;
        remove(&paths.sandbox(&record.pod_uid))?;
    }
    remove_writable_layer(&layer)?;
    // Without an exit status, the container was interrupted. Only the first recovery sets the time.
    if record.interrupted_at.is_none() && record::load_exit(&layer).is_none() {
        record.interrupted_at = Some(now);
        record.save(&layer)?;
    }
    Ok(())
}

/// Writes the missing record of a container that was started by an earlier release, which wrote no
/// records.
fn adopt(state_dir: &Path, layer: &Path, boot_id: &str, now: Timestamp) -> io::Result<()> {
    let Some(spec) = read_json::<ContainerSpec>(&state_dir.join(paths::SPEC))? else {
        return Ok(());
    };
    let started = read_json::<Started>(&state_dir.join(paths::STARTED))?;
    Record::new(
        &spec,
        boot_id,
        started.map_or(now, |started| started.started_at),
    )
    .save(layer)?;
    copy_exit(state_dir, layer)
}

/// Copies the exit status from the state directory to the disk, if the shim has not done so. That
/// happens if the shim is from an earlier release, or if the disk was full.
pub(super) fn copy_exit(state_dir: &Path, layer: &Path) -> io::Result<()> {
    match read_json::<Exit>(&state_dir.join(paths::EXIT))? {
        Some(exit) if record::load_exit(layer).is_none() => record::save_exit(layer, &exit),
        _ => Ok(()),
    }
}

/// Deletes what the container wrote, and keeps its record.
pub(super) fn remove_writable_layer(layer: &Path) -> io::Result<()> {
    remove(&layer.join("upper"))?;
    unmount_volumes(layer)?;
    remove(&layer.join(paths::VOLUMES))?;
    remove(&layer.join("work"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::ContainerState;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    fn write(path: &Path, value: &impl serde::Serialize) {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, serde_json::to_vec(value).unwrap()).unwrap();
    }

    fn exit() -> Exit {
        Exit {
            code: 7,
            signal: None,
            oom: false,
            started_at: at(0),
            finished_at: at(5),
        }
    }

    #[test]
    fn a_run_is_remembered_across_reboots() {
        // Each bit of `case` is one condition, so all combinations are tried.
        for case in 0..8 {
            let old_release = case & 0b001 != 0;
            let exited = case & 0b010 != 0;
            let state_survives_reboot = case & 0b100 != 0;
            let top = tempfile::tempdir().unwrap();
            let paths = Paths::new(top.path().join("run"), top.path().join("data"));
            let (state_dir, layer) = (paths.container("c"), paths.layer("c"));
            let spec = ContainerSpec {
                id: "c".into(),
                pod_uid: "p".into(),
                ..ContainerSpec::default()
            };
            write(&state_dir.join(paths::SPEC), &spec);
            write(&state_dir.join(paths::SHIM_PID), &"a process");
            write(&layer.join("upper/file"), &"data");
            if !old_release {
                Record::new(&spec, "first", at(0)).save(&layer).unwrap();
            }
            if exited {
                write(&state_dir.join(paths::EXIT), &exit());
            }
            // The daemon restarts without a reboot. "first", "second" and "third" are boot IDs.
            recover(&paths, "first", at(0));
            assert!(state_dir.exists() && layer.join("upper/file").exists());

            if !state_survives_reboot {
                remove(&state_dir).unwrap();
            }
            // The machine reboots twice. The time of an interruption must stay that of the first
            // reboot.
            recover(&paths, "second", at(60));
            recover(&paths, "third", at(120));
            assert!(
                !state_dir.exists() && !layer.join("upper").exists(),
                "{case}"
            );
            let found = Record::load(&layer).unwrap();
            let expected = match exited {
                true => ContainerState::Exited(exit()),
                false => ContainerState::Interrupted(Exit {
                    code: 255,
                    finished_at: at(60),
                    ..exit()
                }),
            };
            assert_eq!(found.into_container(&layer, at(999)).state, expected);
        }
    }

    #[test]
    fn a_container_that_never_had_a_shim_is_forgotten() {
        for has_record in [false, true] {
            let top = tempfile::tempdir().unwrap();
            let paths = Paths::new(top.path().join("run"), top.path().join("data"));
            let (state_dir, layer) = (paths.container("c"), paths.layer("c"));
            let spec = ContainerSpec::default();
            write(&state_dir.join(paths::SPEC), &spec);
            if has_record {
                Record::new(&spec, "boot", at(0)).save(&layer).unwrap();
            }
            recover(&paths, "boot", at(0));
            assert!(!state_dir.exists() && !layer.exists(), "{has_record}");
        }
    }

    #[test]
    fn an_incomplete_state_directory_is_removed() {
        // Each row has the only file in the state directory, and whether the run record must be
        // kept.
        for (file, was_a_run) in [
            (paths::SHIM_INPUTS, true),
            (paths::SHIM_PID, true),
            ("withdrawn.json", false),
        ] {
            let (top, id) = (tempfile::tempdir().unwrap(), "0f".repeat(16));
            let paths = Paths::new(top.path().join("run"), top.path().join("data"));
            let (state_dir, layer) = (paths.container(&id), paths.layer(&id));
            write(&state_dir.join(file), &"data");
            Record::new(&ContainerSpec::default(), "boot", at(0))
                .save(&layer)
                .unwrap();
            recover(&paths, "boot", at(0));
            assert_eq!(
                (state_dir.exists(), layer.exists()),
                (false, was_a_run),
                "{file}"
            );
        }
    }

    #[test]
    fn only_directories_of_containers_are_removed_as_orphans() {
        let top = tempfile::tempdir().unwrap();
        let paths = Paths::new(top.path().join("run"), top.path().join("data"));
        for (name, stays) in [("0f".repeat(16), false), ("nextcloud".into(), true)] {
            for directory in [paths.layer(&name), paths.container(&name)] {
                write(&directory.join("file"), &"data");
                recover(&paths, "boot", at(0));
                assert_eq!(directory.exists(), stays, "{directory:?}");
            }
        }
    }

    #[test]
    fn the_first_record_format_still_opens() {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/run-record");
        let found = Record::load(&fixture).unwrap();
        let container = found.into_container(&fixture, at(0));
        assert_eq!(container.labels()["io.kubernetes.container.name"], "main");
        assert!(matches!(container.state, ContainerState::Exited(exit) if exit.code == 3));
    }
}
