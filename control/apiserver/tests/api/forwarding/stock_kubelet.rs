//! Tests the pod proxy for a node that runs Kubernetes' own kubelet instead of Caravel's. The
//! server dials such a pod's IP directly, but only if that IP is in the cluster CIDR, and no
//! running pod of another node has it too.

use crate::server::{authority, config};
use crate::support::ask::as_admin;
use caravel_api::{Encoded, Key};
use caravel_apiserver::ApiServer;
use caravel_store::{Store, Txn};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

#[tokio::test]
async fn a_pod_is_dialled_directly_but_only_in_the_pod_network() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut lines = BufReader::new(stream).lines();
            while lines
                .next_line()
                .await
                .unwrap()
                .is_some_and(|line| !line.is_empty())
            {}
            let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
            lines.get_mut().write_all(response).await.unwrap();
        }
    });
    // The columns are the cluster CIDR, the phase of a pod on another node that has the same IP,
    // and a part of the expected error.
    for (range, others_phase, refusal) in [
        ("127.0.0.0/16", "Succeeded", None),
        ("127.0.0.0/16", "Running", Some("another node")),
        ("10.42.0.0/16", "Succeeded", Some("cluster-cidr")),
    ] {
        let store = Store::memory().await.unwrap();
        let info = json!({"kubeletVersion": "v1.34.3"});
        let addresses = json!([{"type": "InternalIP", "address": "192.0.2.2"}]);
        let node = json!({"metadata": {"name": "a", "uid": "a"}, "status": {"nodeInfo": info, "addresses": addresses}});
        let pod = json!({"metadata": {"namespace": "default", "name": "p", "uid": "p"},
            "spec": {"nodeName": "a", "containers": []}, "status": {"podIP": "127.0.0.1"}});
        let other = json!({"metadata": {"namespace": "other", "name": "q", "uid": "q"},
            "spec": {"nodeName": "b", "containers": []}, "status": {"phase": others_phase, "podIPs": [{"ip": "127.0.0.1"}]}});
        for (path, object) in [
            ("nodes/a", node),
            ("pods/default/p", pod),
            ("pods/other/q", other),
        ] {
            let key = Key::from(format!("/registry/core/{path}"));
            let object = Encoded::new(object.to_string()).unwrap();
            store.commit(Txn::create(key, object)).await.unwrap();
        }
        let mut config = config(store, authority(), None);
        config.admission.cluster_cidr = Some(range.parse().unwrap());
        let api = ApiServer::new(config).unwrap();
        let path = format!("/api/v1/namespaces/default/pods/p:{port}/proxy/a");
        let (code, body) = as_admin(&api, "GET", &path, "").await;
        assert_eq!(code, refusal.map_or(200, |_| 503), "{body}");
        assert!(body.to_string().contains(refusal.unwrap_or("")), "{body}");
    }
}
