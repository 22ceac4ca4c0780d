//! Generic netlink messages of the family `nbd`. The numbers are those of `linux/nbd-netlink.h`.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::path::Path;

use neli::consts::nl::NlmF;
use neli::consts::socket::NlFamily;
use neli::err::SocketError;
use neli::genl::{AttrType, Genlmsghdr, GenlmsghdrBuilder, Nlattr, NlattrBuilder};
use neli::nl::{NlPayload, NlmsghdrBuilder};
use neli::socket::synchronous::NlSocketHandle;
use neli::types::{Buffer, GenlBuffer};
use neli::utils::Groups;
use rustix::io::Errno;

/// The family that resolves the names of families, its command and its attributes.
const CONTROL: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
const ATTRIBUTE_MAX: u16 = 5;
const GROUPS: u16 = 7;
const GROUP_ID: u16 = 2;

const INDEX: u16 = 1;
const SOCKET_ITEM: u16 = 1;
const SOCKET_FD: u16 = 1;
const BACKEND: u16 = 10;
const DISCONNECT_ON_CLOSE: u64 = 1 << 1;

type Message = Genlmsghdr<u8, u16>;
type RawAttribute = Nlattr<u16, Buffer>;

#[derive(Debug, Clone, Copy)]
pub(super) enum Command {
    Connect = 1,
    Disconnect = 2,
    Reconfigure = 3,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Attribute<'a> {
    Index(u32),
    Size(u64),
    BlockSize(u64),
    TimeoutSeconds(u64),
    ServerFlags(u64),
    DisconnectOnClose,
    Socket(BorrowedFd<'a>),
    DeadConnectionSeconds(u64),
    Backend(&'a str),
}

/// A netlink socket, and what the kernel has reported about the family.
pub(super) struct Netlink {
    socket: NlSocketHandle,
    family: Message,
}

impl Netlink {
    pub(super) fn open() -> io::Result<Self> {
        let socket = NlSocketHandle::connect(NlFamily::Generic, None, Groups::empty());
        let socket = socket.map_err(socket_error)?;
        match call(&socket, CONTROL, GET_FAMILY, vec![raw(FAMILY_NAME, b"nbd\0")?]) {
            Ok(Some(family)) => Ok(Self { socket, family }),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ if Path::new("/sys/module/nbd").exists() => Err(io::Error::other(
                "it answers only in the machine's own network namespace: give this container the \
                 host's network; a host that is itself a container, as in kind or k3d, cannot work",
            )),
            _ => Err(io::Error::other("the module is not loaded (`modprobe nbd` as root)")),
        }
    }

    /// Whether the driver knows [`Attribute::Backend`]. Older drivers ignore it silently.
    pub(super) fn has_backend(&self) -> bool {
        let highest = value(self.family.attrs(), ATTRIBUTE_MAX).map(u32::from_ne_bytes);
        highest >= Some(BACKEND.into())
    }

    /// Runs a command, and returns the device number in its reply, if any.
    pub(super) fn call(
        &self,
        command: Command,
        attributes: &[Attribute<'_>],
    ) -> io::Result<Option<u32>> {
        let family = value(self.family.attrs(), FAMILY_ID).map(u16::from_ne_bytes);
        let family = family.ok_or_else(|| io::Error::other("the netlink family has no number"))?;
        let attributes = attributes.iter().map(Attribute::encode).collect::<io::Result<_>>()?;
        let reply = call(&self.socket, family, command as u8, attributes)?;
        Ok(reply.and_then(|reply| value(reply.attrs(), INDEX)).map(u32::from_ne_bytes))
    }

    /// Joins the family's only multicast group, which reports dead connections.
    pub(super) fn subscribe(&self) -> io::Result<()> {
        let group = || {
            let groups = find(self.family.attrs().iter(), GROUPS)?.get_attr_handle::<u16>().ok()?;
            let first = groups.iter().next()?.get_attr_handle::<u16>().ok()?;
            bytes(find(first.iter(), GROUP_ID)?).map(u32::from_ne_bytes)
        };
        let group = group().ok_or_else(|| io::Error::other("the netlink family has no events"))?;
        self.socket.add_mcast_membership(Groups::new_groups(&[group])).map_err(socket_error)
    }

    /// Waits for the next event. Lost events also count as one.
    pub(super) fn wait_for_event(&self) -> io::Result<()> {
        let received = self.socket.recv::<u16, Buffer>().map(drop).map_err(socket_error);
        received.or_else(|error| match Errno::from_io_error(&error) {
            Some(Errno::NOBUFS | Errno::INTR) => Ok(()),
            _ => Err(error),
        })
    }
}

impl Attribute<'_> {
    fn encode(&self) -> io::Result<RawAttribute> {
        match *self {
            Self::Index(index) => raw(INDEX, &index.to_ne_bytes()),
            Self::Size(bytes) => raw(2, &bytes.to_ne_bytes()),
            Self::BlockSize(bytes) => raw(3, &bytes.to_ne_bytes()),
            Self::TimeoutSeconds(seconds) => raw(4, &seconds.to_ne_bytes()),
            Self::ServerFlags(flags) => raw(5, &flags.to_ne_bytes()),
            Self::DisconnectOnClose => raw(6, &DISCONNECT_ON_CLOSE.to_ne_bytes()),
            Self::Socket(socket) => {
                let descriptor = raw(SOCKET_FD, &socket.as_raw_fd().to_ne_bytes())?;
                let item = raw(SOCKET_ITEM, &[])?.nest(&descriptor).map_err(invalid)?;
                raw(7, &[])?.nest(&item).map_err(invalid)
            }
            Self::DeadConnectionSeconds(seconds) => raw(8, &seconds.to_ne_bytes()),
            Self::Backend(text) => raw(BACKEND, format!("{text}\0").as_bytes()),
        }
    }
}

/// Sends a request, and returns the reply that precedes the acknowledgement.
fn call(
    socket: &NlSocketHandle,
    family: u16,
    command: u8,
    attributes: Vec<RawAttribute>,
) -> io::Result<Option<Message>> {
    let message = GenlmsghdrBuilder::default().cmd(command).version(1);
    let message: Message =
        message.attrs(attributes.into_iter().collect()).build().map_err(invalid)?;
    let request = NlmsghdrBuilder::default().nl_type(family).nl_flags(NlmF::REQUEST | NlmF::ACK);
    let request = request.nl_payload(NlPayload::Payload(message)).build().map_err(invalid)?;
    socket.send(&request).map_err(socket_error)?;
    let mut reply = None;
    loop {
        for received in socket.recv::<u16, Message>().map_err(socket_error)?.0 {
            match received.map_err(socket_error)?.nl_payload() {
                NlPayload::Payload(message) => reply = Some(message.clone()),
                NlPayload::Err(error) => return Err(io::Error::from_raw_os_error(-error.error())),
                _ => return Ok(reply),
            }
        }
    }
}

fn raw(kind: u16, payload: &[u8]) -> io::Result<RawAttribute> {
    let attribute = NlattrBuilder::<u16, &[u8]>::default().nla_type(AttrType::from(kind));
    attribute.nla_payload(payload).build().map_err(invalid)
}

fn find<'a>(
    mut attributes: impl Iterator<Item = &'a RawAttribute>,
    kind: u16,
) -> Option<&'a RawAttribute> {
    attributes.find(|attribute| *attribute.nla_type().nla_type() == kind)
}

fn bytes<const N: usize>(attribute: &RawAttribute) -> Option<[u8; N]> {
    attribute.nla_payload().as_ref().try_into().ok()
}

fn value<const N: usize>(attributes: &GenlBuffer<u16, Buffer>, kind: u16) -> Option<[u8; N]> {
    bytes(find(attributes.iter(), kind)?)
}

fn invalid(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("invalid netlink message: {error}"))
}

fn socket_error(error: SocketError) -> io::Error {
    match error {
        SocketError::Io(error) => {
            error.raw_os_error().map_or_else(|| error.kind().into(), io::Error::from_raw_os_error)
        }
        other => invalid(other),
    }
}
