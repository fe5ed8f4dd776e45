//! Resolves the user and groups of a container's process. Names are looked up in the image's
//! `/etc/passwd` and `/etc/group`, never in the host's. In a `UserSpec`, `image` is the image's
//! `USER`, and `uid` and `gid` are the pod's `runAsUser` and `runAsGroup`.
//!
//! Upstream: containerd `oci.WithUser`, `WithAdditionalGIDs`; a UID without an entry gets GID 0.

use std::collections::BTreeSet;

use crate::spec::UserSpec;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub uid: u32,
    pub gid: u32,
    pub additional: Vec<u32>,
    pub home: Option<String>,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum UserError {
    #[error("unable to find user {0}: no matching entries in passwd file")]
    NoUser(String),
    #[error("unable to find group {0}: no matching entries in group file")]
    NoGroup(String),
}

struct Account<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

/// Parses `/etc/passwd`, whose lines are `name:password:UID:GID:comment:home:shell`.
fn accounts(passwd: &str) -> impl Iterator<Item = Account<'_>> {
    passwd.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let uid = fields.nth(1)?.parse().ok()?;
        let gid = fields.next()?.parse().ok()?;
        Some(Account {
            name,
            uid,
            gid,
            home: fields.nth(1).unwrap_or(""),
        })
    })
}

/// Parses the `name:password:GID:members` lines of `/etc/group` into name, GID and members.
fn groups(group_file: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    group_file.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let gid = fields.nth(1)?.parse().ok()?;
        Some((name, gid, fields.next().unwrap_or("")))
    })
}

/// Resolves the identity from the contents of the image's `/etc/passwd` and `/etc/group`.
///
/// - The user is `runAsUser`, or else the user in the image's `USER`, or else root.
/// - The group is `runAsGroup`, or else the group in the image's `USER`, or else the user's primary
///   group.
/// - The additional groups are the pod's supplemental groups. Unless `strict_groups` is set
///   (`supplementalGroupsPolicy: Strict`), the groups that list the user as a member are added.
pub fn resolve(spec: &UserSpec, passwd: &str, group_file: &str) -> Result<Identity, UserError> {
    let (image_user, image_group) = match spec.image.split_once(':') {
        Some((user, group)) => (user, Some(group).filter(|group| !group.is_empty())),
        None => (spec.image.as_str(), None),
    };
    // A number is always an ID, even if the image has an account of that name. Otherwise an image
    // could pass the `runAsNonRoot` check with the user `1000`, and define an account `1000` whose
    // UID is 0.
    let numeric_uid = match image_user {
        "" => Some(0),
        user => user.parse().ok(),
    };
    // A name must have an entry in `/etc/passwd`, but a UID need not.
    let (uid, account) = match spec.uid.or(numeric_uid) {
        Some(uid) => (uid, accounts(passwd).find(|account| account.uid == uid)),
        None => {
            let account = accounts(passwd)
                .find(|account| account.name == image_user)
                .ok_or_else(|| UserError::NoUser(image_user.to_owned()))?;
            (account.uid, Some(account))
        }
    };
    let gid = match (spec.gid, image_group) {
        (Some(gid), _) => gid,
        // The image's group applies only if the pod does not override the image's user.
        (None, Some(wanted)) if spec.uid.is_none() => {
            let by_name = || {
                let (_, gid, _) = groups(group_file).find(|(name, ..)| *name == wanted)?;
                Some(gid)
            };
            let gid = wanted.parse().ok().or_else(by_name);
            gid.ok_or_else(|| UserError::NoGroup(wanted.to_owned()))?
        }
        _ => account.as_ref().map_or(0, |account| account.gid),
    };
    let mut additional: BTreeSet<u32> = spec.supplemental.iter().copied().collect();
    if !spec.strict_groups
        && let Some(account) = &account
    {
        additional.extend(
            groups(group_file)
                .filter(|(_, _, members)| members.split(',').any(|member| member == account.name))
                .map(|(_, gid, _)| gid),
        );
    }
    // The primary group is always part of the set (CVE-2023-25173).
    additional.insert(gid);
    let home = account.map(|account| account.home.to_owned());
    Ok(Identity {
        uid,
        gid,
        additional: additional.into_iter().collect(),
        home: home.filter(|home| !home.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    // The account `1000` and the group `1001` have names that look like IDs, but their real ID is
    // 0.
    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nnginx:x:101:102::/var/nginx:/sbin/nologin\nbroken\n1000:x:0:0::/:/bin/sh\n";
    const GROUP: &str = "root:x:0:\nnginx:x:102:\ntape:x:26:nginx,root\nweb:x:33:\n1001:x:0:\n";

    #[test]
    fn users_and_groups_are_resolved_as_in_containerd() {
        let spec = |image: &str, uid, gid| UserSpec {
            image: image.into(),
            uid,
            gid,
            ..UserSpec::default()
        };
        // Columns: the image's `USER` with `runAsUser` and `runAsGroup`, and then the expected UID,
        // GID and additional groups.
        for (spec, uid, gid, additional) in [
            (spec("", None, None), 0, 0, vec![0, 26]),
            (spec("nginx", None, None), 101, 102, vec![26, 102]),
            (spec("nginx:web", None, None), 101, 33, vec![26, 33]),
            // A number is an ID, although an account and a group have these names.
            (spec("1000", None, None), 1000, 0, vec![0]),
            (spec("1000:1001", None, None), 1000, 1001, vec![1001]),
            // `runAsUser` overrides the image's user, and with it the image's group.
            (spec("nginx:web", Some(0), None), 0, 0, vec![0, 26]),
            (spec("nginx", Some(5), Some(6)), 5, 6, vec![6]),
        ] {
            let got = resolve(&spec, PASSWD, GROUP).unwrap();
            assert_eq!(
                (got.uid, got.gid, got.additional),
                (uid, gid, additional),
                "{spec:?}"
            );
        }
        assert_eq!(
            resolve(&spec("who", None, None), PASSWD, GROUP),
            Err(UserError::NoUser("who".into()))
        );
        assert_eq!(
            resolve(&spec("root:x", None, None), PASSWD, GROUP),
            Err(UserError::NoGroup("x".into()))
        );
        let strict = UserSpec {
            strict_groups: true,
            supplemental: vec![7],
            ..spec("nginx", None, None)
        };
        assert_eq!(
            resolve(&strict, PASSWD, GROUP).unwrap().additional,
            [7, 102]
        );
    }
}
