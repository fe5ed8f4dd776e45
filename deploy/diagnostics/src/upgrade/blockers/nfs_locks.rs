//! Finds the pods whose NFS 3 volume was mounted without file locks, although it does not ask for
//! that. Their successors would not start. The node of such a pod repeats an Event about it, more
//! often than Events expire.

use crate::upgrade::discovery::text;
use caravel_pod::status::is_terminal_phase;
use serde_json::Value;
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct NfsLocks {
    /// The UIDs of the pods that have the Event.
    reported: BTreeSet<String>,
    pub blockers: Vec<(String, String)>,
}

impl NfsLocks {
    pub fn add(&mut self, subject: &str, object: &Value) {
        match text(object, "/kind") {
            "Event"
                if object["reason"] == "VolumeGuaranteeMissing"
                    && text(object, "/message").contains("the server's file locks") =>
            {
                let uid = text(object, "/involvedObject/uid");
                self.reported.insert(uid.to_owned());
            }
            "Pod"
                if self.reported.contains(text(object, "/metadata/uid"))
                    && !is_terminal_phase(text(object, "/status/phase")) =>
            {
                let node = text(object, "/spec/nodeName");
                let message = format!(
                    "its NFS 3 volume has no file locks, and will no longer be mounted without them. If no two pods lock the same file, add nolock to the PersistentVolume's mountOptions. Otherwise start rpc-statd on {node}, and the lock manager on the file server. Then mount it again: kubectl drain {node} --ignore-daemonsets && kubectl uncordon {node}"
                );
                self.blockers.push((subject.to_owned(), message));
            }
            _ => {}
        }
    }
}
