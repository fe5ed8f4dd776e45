//! Creates a network link by one netlink request, on the calling thread and without the program `ip`.

use std::os::fd::AsRawFd;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket,
};

const IFLA_VXLAN_ID: u16 = 1;
/// The size of a netlink message's header (`nlmsghdr`).
const HEADER_BYTES: usize = 16;

/// Creates a link of type `kind`. The kernel chooses its name, and loads the module for that type.
pub fn create(kind: &str) -> nix::Result<()> {
    let mut info = attribute(libc::IFLA_INFO_KIND, kind.as_bytes());
    if kind == "vxlan" {
        let id = attribute(IFLA_VXLAN_ID, &1u32.to_ne_bytes());
        info.extend(attribute(libc::IFLA_INFO_DATA, &id));
    }
    // An empty `ifinfomsg` comes first.
    let body = [vec![0; 16], attribute(libc::IFLA_LINKINFO, &info)].concat();
    let flags = libc::NLM_F_REQUEST | libc::NLM_F_ACK | libc::NLM_F_CREATE;
    let request = [
        &((HEADER_BYTES + body.len()) as u32).to_ne_bytes()[..],
        &libc::RTM_NEWLINK.to_ne_bytes(),
        &(flags as u16).to_ne_bytes(),
        // The sequence number and the port ID.
        &[0; 8],
        &body,
    ];
    let kernel = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::NetlinkRoute,
    )?;
    send(kernel.as_raw_fd(), &request.concat(), MsgFlags::empty())?;
    // The kernel has responded by the time that `send` returns. The response is a header, followed
    // by 0 or a negative errno.
    let mut response = [0; HEADER_BYTES + 4];
    recv(kernel.as_raw_fd(), &mut response, MsgFlags::MSG_DONTWAIT)?;
    let [.., a, b, c, d] = response;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(Errno::from_raw(-error)),
    }
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = 4 + value.len() as u16;
    let mut bytes = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
