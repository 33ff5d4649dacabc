//! Has the kernel choose among the UDP sockets that share a port by the first bytes of a packet, instead of by its source.

#![expect(unsafe_code)]

use libc::{
    BPF_A, BPF_ABS, BPF_ALU, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_K, BPF_LD,
    BPF_LDX, BPF_MOD, BPF_RET, BPF_W,
};
use std::io;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;

/// Installs a BPF program that distributes packets among the UDP sockets that are bound to the address of `socket`.
/// There are `sockets` of them, numbered in the order of binding.
///
/// A QUIC packet whose first bit is clear has a short header, in which the connection id begins at the second byte.
/// The id's first two bytes are read as a big-endian number, which modulo `sockets` selects the socket. For any other
/// packet the kernel chooses by the source address, as usual. This needs no privilege.
pub(crate) fn by_prefix(socket: &UdpSocket, sockets: u32) -> io::Result<()> {
    attach(
        socket,
        &mut [
            step(BPF_LD | BPF_B | BPF_ABS, 0, 0),
            step(BPF_JMP | BPF_JSET | BPF_K, 0x80, 3),
            step(BPF_LD | BPF_H | BPF_ABS, 1, 0),
            step(BPF_ALU | BPF_MOD | BPF_K, sockets, 0),
            step(BPF_RET | BPF_A, 0, 0),
            // No socket has this number, which leaves the choice to the kernel.
            step(BPF_RET | BPF_K, u32::MAX, 0),
        ],
    )
}

/// As [`by_prefix`], for QUIC packets with either kind of header. If the connection id begins with `mark`, its next two
/// bytes select the socket. Every other packet goes to the first socket.
pub(crate) fn by_marked_id(socket: &UdpSocket, mark: [u8; 4], sockets: u32) -> io::Result<()> {
    attach(
        socket,
        &mut [
            // The id begins at offset 6 of a long header, and at offset 1 of a short one.
            step(BPF_LDX | BPF_IMM, 6, 0),
            step(BPF_LD | BPF_B | BPF_ABS, 0, 0),
            step(BPF_JMP | BPF_JSET | BPF_K, 0x80, 1),
            step(BPF_LDX | BPF_IMM, 1, 0),
            step(BPF_LD | BPF_W | BPF_IND, 0, 0),
            step(BPF_JMP | BPF_JEQ | BPF_K, u32::from_be_bytes(mark), 1),
            step(BPF_RET | BPF_K, 0, 0),
            step(BPF_LD | BPF_H | BPF_IND, 4, 0),
            step(BPF_ALU | BPF_MOD | BPF_K, sockets, 0),
            step(BPF_RET | BPF_A, 0, 0),
        ],
    )
}

/// An instruction of classic BPF. Offsets count from the UDP payload.
fn step(code: u32, k: u32, skip_if_true: u8) -> libc::sock_filter {
    libc::sock_filter {
        code: code as u16,
        jt: skip_if_true,
        jf: 0,
        k,
    }
}

fn attach(socket: &UdpSocket, steps: &mut [libc::sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: steps.len() as u16,
        filter: steps.as_mut_ptr(),
    };

    // SAFETY: the call reads `program` and the `len` steps that it points to, and keeps neither.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_REUSEPORT_CBPF,
            (&raw const program).cast(),
            size_of_val(&program) as libc::socklen_t,
        )
    };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
