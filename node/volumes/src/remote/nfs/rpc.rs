//! The two ONC RPC calls (RFC 5531) that precede an NFS mount: a program's NULL procedure, and the
//! port mapper's GETPORT (RFC 1833).

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::time::Duration;

/// The number and version of an RPC *program*, which is a service such as NFS.
pub(super) type Program = (u32, u32);

pub(super) const NFS: Program = (100_003, 4);
pub(super) const STATD: Program = (100_024, 1);
pub(super) const LOCK_MANAGER: Program = (100_021, 4);
pub(super) const PORT_MAPPER_PORT: u16 = 111;
const PORT_MAPPER: Program = (100_000, 2);
const NULL: u32 = 0;
const GETPORT: u32 = 3;
const TCP: u32 = 6;
const LAST_FRAGMENT: u32 = 1 << 31;
const TRANSACTION_ID: u32 = 1;
const REPLY: u32 = 1;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Calls the NULL procedure. Any reply counts as success, even one that rejects this version.
pub(super) fn ping(address: SocketAddr, program: Program, timeout: Duration) -> io::Result<()> {
    // Three words of the reply show that the peer speaks RPC.
    call::<3>(address, program, NULL, &[], timeout).map(drop)
}

/// Whether the program is registered with this port mapper and responds. Both are checked, because
/// a program that has crashed stays registered.
pub(super) fn is_running(port_mapper: SocketAddr, program: Program) -> bool {
    let arguments = [program.0, program.1, TCP, 0];
    let reply = call(
        port_mapper,
        PORT_MAPPER,
        GETPORT,
        &arguments,
        LOOKUP_TIMEOUT,
    );
    // The words are the record mark, the ID, REPLY, the reply status (0: accepted), the verifier's
    // flavor and length (0: empty), the accept status (0: success), and the port.
    let Ok([_, _, _, 0, _, 0, 0, port @ 1..=0xffff]) = reply else {
        return false;
    };
    let address = SocketAddr::new(port_mapper.ip(), port as u16);
    ping(address, program, LOOKUP_TIMEOUT).is_ok()
}

/// Makes a call, and returns the first 32-bit words of the reply, starting with its record mark.
fn call<const WORDS: usize>(
    address: SocketAddr,
    (program, version): Program,
    procedure: u32,
    arguments: &[u32],
    timeout: Duration,
) -> io::Result<[u32; WORDS]> {
    // The words are the record mark (set below), the ID, CALL (0), the RPC version (2), the
    // procedure to call, and empty credentials and an empty verifier of two words each.
    let mut message = vec![
        0,
        TRANSACTION_ID,
        0,
        2,
        program,
        version,
        procedure,
        0,
        0,
        0,
        0,
    ];
    message.extend(arguments);
    message[0] = LAST_FRAGMENT | (4 * (message.len() as u32 - 1));
    let mut stream = caravel_host::net::connect_blocking(address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(&Vec::from_iter(
        message.into_iter().flat_map(u32::to_be_bytes),
    ))?;
    let mut reply = [[0; 4]; WORDS];
    let result = stream.read_exact(reply.as_flattened_mut());
    let reply = reply.map(u32::from_be_bytes);
    match result {
        Ok(()) if reply[1..3] == [TRANSACTION_ID, REPLY] => Ok(reply),
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        _ => Err(io::Error::other(format!("{address} is not an NFS server"))),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const NULL_CALL_BYTES: usize = 40;
    const GETPORT_CALL_BYTES: usize = 56;

    /// Starts a server that answers one call of `length` bytes with `reply`.
    fn server(length: usize, reply: Vec<u32>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let serve = move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = vec![0; 4 + length];
            stream.read_exact(&mut request).unwrap();
            assert_eq!(request[..4], [0x80, 0, 0, length as u8]);
            let reply = Vec::from_iter(reply.into_iter().flat_map(u32::to_be_bytes));
            stream.write_all(&reply).unwrap();
        };
        caravel_host::spawn_detached("rpc", serve).unwrap();
        address
    }

    #[test]
    fn a_program_runs_if_it_is_registered_and_responds() {
        let running = server(NULL_CALL_BYTES, vec![0, TRANSACTION_ID, REPLY]).port();
        let not_rpc = server(NULL_CALL_BYTES, vec![0, 7, 7]).port();
        for (port, expected) in [(running, true), (not_rpc, false), (0, false)] {
            let port_mapper = server(
                GETPORT_CALL_BYTES,
                vec![0, TRANSACTION_ID, REPLY, 0, 0, 0, 0, port.into()],
            );
            assert_eq!(is_running(port_mapper, STATD), expected, "{port}");
        }
    }
}
