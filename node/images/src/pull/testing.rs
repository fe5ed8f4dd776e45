//! A fake image registry for tests, over plain HTTP on loopback.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::store::blobs::digest_of;
use crate::{ImageStore, Registries, Settings};

/// The whole text of an HTTP request, in lower case: the request line, the headers and the body.
pub(super) struct Request(pub String);

impl Request {
    pub fn has(&self, text: &str) -> bool {
        self.0.contains(&text.to_lowercase())
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub fn target(&self) -> &str {
        self.0.split(' ').nth(1).unwrap()
    }
}

#[derive(Default)]
pub(super) struct Reply {
    pub status: u16,
    pub headers: String,
    pub body: Vec<u8>,
    /// If set, the connection closes after this many bytes of the body.
    pub close_after_bytes: Option<usize>,
}

impl Reply {
    pub fn new(status: u16, headers: &str, body: &str) -> Self {
        Self {
            status,
            headers: headers.into(),
            body: body.into(),
            close_after_bytes: None,
        }
    }
}

/// Manifests and blobs by tag and by digest.
#[derive(Clone, Default)]
pub(super) struct Content(pub BTreeMap<String, Vec<u8>>);

impl Content {
    fn put(&mut self, bytes: Vec<u8>) -> Value {
        let descriptor = json!({"digest": digest_of(&bytes), "size": bytes.len()});
        self.0.insert(digest_of(&bytes), bytes);
        descriptor
    }

    /// Adds a manifest, and points the tag `1` at it.
    fn manifest(&mut self, document: Value) -> Value {
        self.0.insert("1".into(), document.to_string().into());
        self.put(document.to_string().into())
    }

    /// Adds an image whose only file, named `file`, contains `text`. Returns its manifest's
    /// descriptor.
    pub fn image(&mut self, architecture: &str, text: &str) -> Value {
        let layer = self.put(crate::tests::tar_of(&[("file", text.as_bytes())]));
        let config = json!({"architecture": architecture, "os": "linux", "config": null, "rootfs": {"diff_ids": [layer["digest"]]}});
        let config = self.put(config.to_string().into());
        self.manifest(json!({"schemaVersion": 2, "config": config, "layers": [layer]}))
    }

    /// Adds a multi-platform image index. Each entry is a manifest's descriptor and its platform.
    pub fn index(&mut self, entries: &[(&Value, Value)]) -> Value {
        let entries = entries.iter().map(|(entry, platform)| json!({"digest": entry["digest"], "size": entry["size"], "platform": platform}));
        self.manifest(json!({"schemaVersion": 2, "manifests": Vec::from_iter(entries)}))
    }

    fn reply(&self, request: &Request) -> Reply {
        let name = request
            .target()
            .split('?')
            .next()
            .unwrap()
            .rsplit('/')
            .next()
            .unwrap();
        let Some(body) = self.0.get(name) else {
            return Reply::new(404, "", r#"{"errors": [{"message": "manifest unknown"}]}"#);
        };
        let headers = format!("docker-content-digest: {}\r\n", digest_of(body));
        Reply {
            status: 200,
            headers,
            body: body.clone(),
            close_after_bytes: None,
        }
    }
}

pub(super) struct Registry {
    pub host: String,
    pub requests: Arc<Mutex<Vec<Request>>>,
}

impl Registry {
    /// Starts a registry that serves `content`. `edit_reply` receives each request together with
    /// the default reply, and returns the reply to send. The default reply ignores `Range` headers.
    pub async fn start(
        content: Content,
        edit_reply: impl Fn(&Request, Reply) -> Reply + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let registry = Self {
            host: listener.local_addr().unwrap().to_string(),
            requests: Arc::default(),
        };
        let requests = registry.requests.clone();
        caravel_host::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = BufReader::new(stream);
                let Some(request) = read(&mut stream).await else {
                    continue;
                };
                let Reply {
                    status,
                    headers,
                    mut body,
                    close_after_bytes,
                } = edit_reply(&request, content.reply(&request));
                let head = format!(
                    "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n{headers}\r\n",
                    body.len()
                );
                if request.0.starts_with("head") {
                    body.clear();
                } else if let Some(length) = close_after_bytes {
                    body.truncate(length);
                }
                requests.lock().unwrap().push(request);
                let _ = stream.write_all(&[head.into_bytes(), body].concat()).await;
            }
        });
        registry
    }

    /// Counts the requests that contain `text`.
    pub fn count_requests_with(&self, text: &str) -> usize {
        self.requests
            .lock()
            .unwrap()
            .iter()
            .filter(|request| request.has(text))
            .count()
    }

    /// Opens an image store that uses this registry as the mirror of `a.test`.
    pub fn store(&self) -> (tempfile::TempDir, ImageStore) {
        let directory = tempfile::tempdir().unwrap();
        let store = open(
            directory.path(),
            &format!(
                "mirrors: {{a.test: {{endpoint: ['http://{}']}}}}",
                self.host
            ),
        );
        (directory, store)
    }
}

/// Opens a store that contacts only the configured mirrors.
pub(super) fn open(root: &std::path::Path, registries: &str) -> ImageStore {
    let settings = Settings {
        disable_default_endpoint: true,
        ..Settings::default()
    };
    ImageStore::open(root, Registries::parse(registries).unwrap(), settings).unwrap()
}

async fn read(stream: &mut BufReader<TcpStream>) -> Option<Request> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        stream
            .read_line(&mut head)
            .await
            .ok()
            .filter(|read| *read > 0)?;
    }
    let mut request = Request(head.to_lowercase());
    let mut body = vec![
        0;
        request
            .header("content-length")
            .map_or(0, |length| length.parse().unwrap())
    ];
    stream.read_exact(&mut body).await.ok()?;
    request.0 += &String::from_utf8_lossy(&body).to_lowercase();
    Some(request)
}
