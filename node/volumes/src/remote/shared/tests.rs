//! Tests volumes on shared file systems (CephFS and GlusterFS) with fake clients. It also tests the
//! command lines and the startup of the real FUSE clients. A *client* is one pod's connection to
//! the file system, and *aborting* it discards its pending writes.
//!
//! Real file systems are mounted by `shared-fs.sh` and `cephfs.sh` in `tests/e2e/storage`.

use std::sync::Arc;

use caravel_pod::shared_fs::Engine;

use super::directory::Change;
use super::*;
use crate::{FakeMounter, ShareState};

fn share() -> Share {
    Share {
        engine: Engine::CephFs,
        servers: vec!["a:3300".into(), "fd00::1".into()],
        path: "/".into(),
        directory: "pvc-1".into(),
        options: vec!["noatime,client_fs=b".into()],
    }
}

#[test]
fn a_volume_is_created_mounted_aborted_and_deleted() {
    let _entered = caravel_host::simulation::Host::new(1).enter();
    let [backing, node] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mounter = Arc::new(FakeMounter::with_shares(backing.path().into()));
    let data = backing.path().join("pvc-1");
    let target = target(node.path(), "pv");
    let mount_volume = || mount(&share(), &Secret::new(), &target, &[], "", &*mounter);
    // Creates or deletes the volume's directory on the shared file system.
    let change_directory = |change| {
        directory::poll(
            change,
            share(),
            Secret::new(),
            node.path(),
            String::new(),
            mounter.clone(),
        )
    };

    // Mounting fails while the volume's directory is missing, or is a symlink.
    assert!(matches!(mount_volume(), Err(Cause::NoPath(_))));
    std::os::unix::fs::symlink(node.path(), &data).unwrap();
    assert!(mount_volume().is_err() && change_directory(Change::Create).is_err());
    assert!(!target.exists());
    change_directory(Change::Delete).unwrap();
    change_directory(Change::Create).unwrap();
    mount_volume().unwrap();
    let (first_client, _) = mounter.share_at(&target).unwrap();

    // If only the mount disappears, mounting again reuses the client.
    mounter.unmount(&target).unwrap();
    assert!(!is_usable(&target, &*mounter));
    mount_volume().unwrap();
    assert_eq!(
        mounter.share_at(&target),
        Some((first_client, data.clone()))
    );

    // After an abort, containers have lost their mounts, and mounting again starts a new client.
    abort(node.path(), &*mounter).unwrap();
    assert!(!is_usable(&target, &*mounter));
    let container = [crate::remote::health::ContainerMount {
        pid: 1,
        path: "/data".into(),
        is_sub_path: false,
    }];
    let health = crate::remote::health::check(&target, &container, &*mounter).unwrap();
    assert_eq!(health.mounts, [crate::remote::health::MountState::Lost]);
    mount_volume().unwrap();
    let (second_client, _) = mounter.share_at(&target).unwrap();

    // Unmounting and deleting both fail until the servers are reachable again.
    mounter.set_shares_reachable(false);
    assert!(unmount(&target, &*mounter).is_err() && change_directory(Change::Delete).is_err());
    mounter.set_shares_reachable(true);
    unmount(&target, &*mounter).unwrap();
    let states = [first_client, second_client].map(|id| mounter.share_state(id));
    assert_eq!(states, [ShareState::Aborted, ShareState::Unmounted]);
    assert!(data.exists() && !home(&target).exists());
    change_directory(Change::Delete).unwrap();
    assert!(!data.exists());
}

#[test]
fn neighbours_use_one_client_which_the_last_of_them_flushes() {
    let [backing, node] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    fs::create_dir(backing.path().join("pvc-1")).unwrap();
    let mounter = FakeMounter::with_shares(backing.path().into());
    let targets = ["a", "b"].map(|pod| target(&node.path().join(pod), "pv"));
    let mount_both = || {
        let [first, second] = targets.each_ref().map(|target| {
            mount(&share(), &Secret::new(), target, &targets, "", &mounter).unwrap();
            mounter.share_at(target).unwrap().0
        });
        assert_eq!(first, second);
        first
    };
    let aborted = mount_both();
    abort(&node.path().join("b"), &mounter).unwrap();
    assert!(!is_usable(&targets[0], &mounter));
    let client = mount_both();
    assert_ne!(client, aborted);

    unmount(&targets[0], &mounter).unwrap();
    assert!(is_usable(&targets[1], &mounter));
    unmount(&targets[1], &mounter).unwrap();
    assert_eq!(mounter.share_state(client), ShareState::Unmounted);
}

#[test]
fn the_ceph_key_is_validated_and_is_not_on_the_command_line() {
    let command = |key: &str| {
        let secret = [
            ("userID".into(), "u\n".into()),
            ("userKey".into(), key.into()),
        ];
        command::ceph_fuse(&share(), &secret.into())
    };
    let client = command("AQ+/==\n").unwrap();
    let line = client.arguments.join(" ");
    assert!(
        line.ends_with("--id=u --mon-host=a:3300,[fd00::1] --client-mountpoint=/ --client_fs=b")
    );
    assert!(!line.contains("AQ"));
    assert_eq!(client.environment.unwrap().1, "--key=AQ+/==");
    assert!(matches!(
        command("a --log-file=x"),
        Err(Cause::Credential("userKey"))
    ));
}

#[test]
fn a_mount_option_overrides_the_default_gluster_tcp_timeout() {
    for (option, seconds) in [("acl", "5"), ("xlator-option=*.tcp-user-timeout=30", "30")] {
        let mut share = share();
        share.options = vec![option.into()];
        let arguments = command::glusterfs(&share, &[]).arguments;
        let timeouts = arguments
            .iter()
            .filter_map(|argument| Some(argument.split_once("timeout=")?.1));
        assert_eq!(Vec::from_iter(timeouts), [seconds]);
    }
}

#[test]
fn the_options_of_fstab_are_translated_for_gluster() {
    for (option, expected) in [
        (
            "backup-volfile-servers=a:b",
            "--volfile-server=a --volfile-server=b",
        ),
        ("backup-volfile-servers=fd00::1", "--volfile-server=fd00::1"),
        ("backupvolfile-server=a", "--volfile-server=a"),
        ("transport=tcp", "--volfile-server-transport=tcp"),
        ("acl,log-level=INFO", "--acl --log-level=INFO"),
    ] {
        let mut share = share();
        share.options = vec![option.into()];
        let line = command::glusterfs(&share, &[]).arguments.join(" ");
        assert!(line.ends_with(&format!("=/ {expected}")), "{line}");
    }
}

#[test]
fn the_cause_of_a_failure_is_extracted_from_the_clients_log() {
    for (log, expected) in [
        (
            "glusterfs: unrecognized option '--a'\nTry `glusterfs --help' for more\ninformation.\n",
            "glusterfs: unrecognized option '--a'",
        ),
        (
            "fuse: unknown option(s): `--a'\nceph-fuse[1]: fuse failed to start\n",
            "fuse: unknown option(s): `--a'",
        ),
        ("[1] E [a.c:1] first\n[2] E [a.c:2] last\n\n", "last"),
    ] {
        assert_eq!(fuse::failure_reason(log).unwrap(), expected);
    }
}

#[test]
fn a_client_that_mounts_nothing_is_an_error() {
    for (program, expected) in [
        ("sh", "sh could not mount: no such volume"),
        (
            "absent-client",
            "absent-client is not installed on this node",
        ),
    ] {
        let home = tempfile::tempdir().unwrap();
        let client = command::ClientCommand {
            program,
            arguments: vec![
                "-c".into(),
                "echo '[12:00] E [a.c:1] no such volume'".into(),
            ],
            environment: None,
        };
        // This cgroup cannot be created, which must not keep the client from starting.
        let error = fuse::start(&client, home.path(), "/cgroup.procs").unwrap_err();
        assert_eq!(error.to_string(), expected);
    }
}
