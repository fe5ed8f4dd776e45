//! A test fixture with a node's log directories: `pods` stands for `/var/log/pods`, and `kept` is
//! the archive for the logs of deleted pods and earlier container runs.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use caravel_log_search::wire::{Namespace, Request, Summary};
use caravel_log_search::{ALL_PODS, Query};
use jiff::Timestamp;

use crate::{Archive, PodRecord, Retention, Search};

pub(crate) const HOUR: i64 = 3600;

pub(crate) fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

pub(crate) fn namespace(name: &str, uid: &str, revision: u64) -> Namespace {
    Namespace {
        name: name.into(),
        uid: uid.into(),
        revision,
        created: at(0),
    }
}

/// Builds a search request. `parameters` is a URL query string without escapes.
pub(crate) fn request(namespace: &Namespace, parameters: &str) -> Request {
    let get = |name: &str| {
        let mut pairs = parameters
            .split('&')
            .filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
    };
    Request {
        namespace: namespace.clone(),
        query: Query::parse(get("pod").unwrap_or(ALL_PODS), &get, at(0)).unwrap(),
    }
}

pub(crate) struct Node {
    /// The directory that contains `pods` and `kept`.
    pub top: tempfile::TempDir,
    pub archive: Archive,
}

impl Node {
    pub fn new(max_bytes: u64) -> Self {
        Self::open(tempfile::tempdir().unwrap(), max_bytes)
    }

    pub fn open(top: tempfile::TempDir, max_bytes: u64) -> Self {
        let max_age = Duration::from_secs(HOUR.cast_unsigned());
        let retention = Retention { max_bytes, max_age };
        let archive = Archive::open(top.path().join("kept"), top.path().join("pods"), retention);
        Self { top, archive }
    }

    /// Tells the archive about a new pod. The pod's UID is its name, and its revision is 10.
    pub fn start_pod(&self, namespace: &str, name: &str) -> PodRecord {
        let record = PodRecord {
            namespace: namespace.into(),
            name: name.into(),
            uid: name.into(),
            revision: Some(10),
            labels: [("app".into(), name.into())].into(),
            ..PodRecord::default()
        };
        self.archive.track(record.clone());
        record
    }

    pub fn directory(&self, pod: &PodRecord) -> PathBuf {
        self.top.path().join("pods").join(pod.log_directory())
    }

    /// Writes a log file such as `main/0.log`. Each line comes with its time in seconds.
    pub fn write(&self, pod: &PodRecord, file_name: &str, lines: &[(i64, impl AsRef<str>)]) {
        let path = self.directory(pod).join(file_name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let line = |(second, text): &(i64, _)| {
            format!(
                "{:.9} stdout F {}\n",
                at(*second),
                AsRef::<str>::as_ref(text)
            )
        };
        let mut file = File::create(path).unwrap();
        let text: String = lines.iter().map(line).collect();
        file.write_all(text.as_bytes()).unwrap();
        file.set_modified(at(lines.last().unwrap().0).into())
            .unwrap();
    }

    /// Deletes a pod at the time `second`, after its logs were saved in the archive.
    pub fn delete_pod(&self, pod: &PodRecord, second: i64) {
        self.archive.keep_pod(&pod.uid, at(second));
        let _ = fs::remove_dir_all(self.directory(pod));
        self.archive.untrack(&pod.uid);
    }

    /// Returns the matching lines, without a limit on the bytes that are scanned.
    pub fn search(&self, namespace: &Namespace, parameters: &str) -> Vec<String> {
        let search = Search::new(&self.archive, &request(namespace, parameters), u64::MAX);
        run_to_end(search.unwrap()).0
    }

    pub fn kept_pods(&self) -> usize {
        crate::files::entries(&self.top.path().join("kept")).count()
    }
}

/// Runs a search to its end, and returns the text of the matching lines.
pub(crate) fn run_to_end(mut search: Search) -> (Vec<String>, Summary) {
    // The closure says whether to pause the search.
    while search.advance(&mut || false) {}
    let (lines, summary) = search.finish();
    (lines.into_iter().map(|line| line.text).collect(), summary)
}
