//! Network namespaces and their TUN devices. Work inside a namespace runs on a new thread, so the calling thread stays
//! where it is. The kernel removes a namespace when nothing uses it any more.

#![expect(unsafe_code)]

use crate::base::error::{Doing, Error};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::{env, io, thread};

const DEVICE: &str = "link0";
/// Packets that the kernel holds while the link's thread is not running. The default of 500 would add loss.
const DEVICE_QUEUE: usize = 20_000;
/// An environment variable that is set when the bench executes itself again in a user namespace, so that it does so
/// only once.
const RESTARTED: &str = "LINK_USER_NAMESPACE";

/// A network namespace.
pub(super) struct Namespace(File);

impl Namespace {
    pub(super) fn new() -> Result<Self, Error> {
        create().map(Self).doing("create a network namespace")
    }

    /// Opens a namespace that `ip netns add` has created.
    pub(super) fn named(name: &str) -> Result<Self, Error> {
        File::open(format!("/run/netns/{name}"))
            .map(Self)
            .doing("open a network namespace")
    }

    /// Runs `work` in this namespace. The threads, sockets and processes that `work` creates stay there.
    pub(super) fn within<T: Send>(&self, work: impl FnOnce() -> Result<T, Error> + Send) -> Result<T, Error> {
        on_new_thread(|| {
            move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network))
                .map_err(io::Error::from)
                .doing("enter a network namespace")?;
            work()
        })
    }

    /// How many packets the kernel has dropped in this namespace because a UDP socket's receive buffer was full. It is 0
    /// if the kernel does not say.
    pub(super) fn udp_overflows(&self) -> u64 {
        let read = || std::fs::read_to_string("/proc/thread-self/net/snmp").doing("read the UDP counters");
        udp_overflows(&self.within(read).unwrap_or_default()).unwrap_or(0)
    }

    /// Adds a non-blocking TUN device with these addresses, of which the first is the default. TCP uses the controller
    /// `tcp` on the routes to `peers`, and asks for ECN there if `uses_ecn`.
    pub(super) fn device(
        &self,
        addresses: &[&str],
        peers: &[&str],
        tcp: &str,
        uses_ecn: bool,
    ) -> Result<File, Error> {
        let features = if uses_ecn { " features ecn" } else { "" };
        self.within(|| {
            let device = tun().doing("create a TUN device with /dev/net/tun")?;
            let mut script = format!("link set lo up\nlink set {DEVICE} txqueuelen {DEVICE_QUEUE} up\n");
            for address in addresses {
                script += &format!("address add {address}/32 dev {DEVICE}\n");
            }
            ip(&script).doing("configure the link with ip, of the package iproute2")?;

            let route = |peer| format!("route add {peer}/32 dev {DEVICE} congctl {tcp}{features}\n");
            ip(&String::from_iter(peers.iter().map(route))).map_err(|error| {
                Error::Usage(format!(
                    "TCP cannot use the congestion controller {tcp} (try modprobe tcp_{tcp}, or --link tcp=NAME): {error}"
                ))
            })?;
            Ok(device)
        })
    }
}

/// Finds the counter in the text of `/proc/net/snmp`, which has a line of names and a line of values for each protocol.
fn udp_overflows(snmp: &str) -> Option<u64> {
    let mut lines = snmp.lines().filter(|line| line.starts_with("Udp:"));
    let column = lines.next()?.split(' ').position(|name| name == "RcvbufErrors")?;
    lines.next()?.split(' ').nth(column)?.parse().ok()
}

/// Makes sure that this process may create network namespaces. If it lacks the privilege, it executes itself again
/// inside a new user namespace, where it has it, and this call does not return.
pub(crate) fn gain_privileges() -> Result<(), Error> {
    const DOING: &str = "the emulated link needs root, or user namespaces and the program unshare";
    match create() {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && env::var_os(RESTARTED).is_none() => {
        }
        created => return created.map(drop).doing(DOING),
    }

    // The kernel lets only a process with a single thread enter a user namespace. So the program `unshare` enters it,
    // and starts this program again there.
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user"]);
        command
    };

    succeeded(unshare().args(["--net", "true"]).output()).doing(DOING)?;
    let program = env::current_exe().doing("find this program")?;
    Err(unshare()
        .arg(program)
        .args(env::args_os().skip(1))
        .env(RESTARTED, "1")
        .exec())
    .doing(DOING)
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let joined = thread::scope(|scope| scope.spawn(work).join());
    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn create() -> io::Result<File> {
    on_new_thread(|| {
        // SAFETY: only unsharing the table of file descriptors is unsafe, and `NEWNET` does not do that.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
        File::open("/proc/thread-self/ns/net")
    })
}

fn tun() -> io::Result<File> {
    let mut options = File::options();
    let file = options
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    // SAFETY: `ifreq` is plain data, for which all zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(DEVICE.bytes()) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one `ifreq`, which outlives the call.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        0 => Ok(file),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Runs each line of `script` as a command of iproute2's program `ip`, in this thread's network namespace.
fn ip(script: &str) -> io::Result<()> {
    let path = format!(
        "{}:/usr/sbin:/sbin",
        env::var("PATH").unwrap_or_else(|_| "/usr/bin".into())
    );
    let (commands, mut input) = io::pipe()?;
    io::Write::write_all(&mut input, script.as_bytes())?;
    drop(input);
    let mut command = Command::new("ip");
    succeeded(
        command
            .args(["-batch", "-"])
            .env("PATH", path)
            .stdin(Stdio::from(commands))
            .output(),
    )
}

/// Turns a program's failure into an error whose text is the first line of the program's standard error.
fn succeeded(output: io::Result<std::process::Output>) -> io::Result<()> {
    let output = output?;
    let said = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(said.lines().next().unwrap_or("it failed")))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_overflows_of_udp_are_found_by_their_name() {
        let snmp = "Tcp: InSegs\nTcp: 9\nUdp: InErrors RcvbufErrors SndbufErrors\nUdp: 8 7 6\nUdpLite: RcvbufErrors\n";
        assert_eq!(super::udp_overflows(snmp), Some(7));
    }
}
