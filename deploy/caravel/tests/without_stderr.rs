//! Tests that a process keeps running after its terminal or the reader of its log has closed.
#![allow(clippy::disallowed_methods)]

use caravel_client::{Credential, Kubeconfig};
use std::io::Read as _;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

fn connect_with_retries(address: SocketAddr) -> TcpStream {
    let end = Instant::now() + Duration::from_secs(20);
    loop {
        match TcpStream::connect(address) {
            Ok(stream) => return stream,
            Err(error) => assert!(Instant::now() < end, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_balancer_that_cannot_log_keeps_running() {
    let dir = tempfile::tempdir().unwrap();
    let (servers, kubeconfig) = (dir.path().join("servers.json"), dir.path().join("config"));
    // This URL is invalid, so the load balancer logs a warning to its closed stderr.
    std::fs::write(&servers, r#"["no URL"]"#).unwrap();
    let config = Kubeconfig {
        cluster: "caravel".into(),
        user: "node".into(),
        server: "https://127.0.0.1:6443".into(),
        others: Vec::new(),
        ca: "ca".into(),
        credential: Credential::Anonymous,
        namespace: None,
    };
    std::fs::write(&kubeconfig, config.to_yaml().unwrap()).unwrap();
    let address = TcpListener::bind("127.0.0.1:0")
        .and_then(|free| free.local_addr())
        .unwrap();
    let (reader, stderr) = std::io::pipe().unwrap();
    drop(reader);
    let mut balancer = Command::new(env!("CARGO_BIN_EXE_caravel"))
        .arg("balancer")
        .arg(format!("--listen={address}"))
        .arg(format!("--servers={}", servers.display()))
        .arg(format!("--kubeconfig={}", kubeconfig.display()))
        .stdin(Stdio::null())
        .stderr(stderr)
        .spawn()
        .unwrap();
    // The load balancer has no server for this connection, and eventually closes the connection.
    // The load balancer must still accept the next connection.
    let mut unserved = connect_with_retries(address);
    let _ = unserved.read(&mut [0]);
    let next = TcpStream::connect(address);
    let ended = balancer.try_wait().unwrap();
    balancer.kill().unwrap();
    balancer.wait().unwrap();
    assert!(next.is_ok() && ended.is_none(), "{next:?}, {ended:?}");
}

#[test]
fn a_command_ignores_a_closed_pipe_and_reports_a_full_disk() {
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    let full = std::fs::File::create("/dev/full").unwrap();
    for (stdout, exit_code) in [(Stdio::from(closed), 0), (Stdio::from(full), 1)] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_caravel"));
        let output = command.arg("version").stdout(stdout).output().unwrap();
        assert_eq!(output.status.code(), Some(exit_code), "{output:?}");
    }
}
