//! Replaces the clock, the random numbers and the routing for programs on simulated machines.
//!
//! Services, tokio and the standard library ask the C library for these. A program that contains
//! this crate asks the functions here instead, because the linker prefers a program's own
//! definitions. They pass calls on to the system until [`begin`] is called.
//!
//! A simulation runs on one thread, and on one machine at a time: see [`enter`]. All numbers then
//! follow from the seed, and the clock moves only when the simulation moves it.
//!
//! The package of the program needs a build script that exports `getrandom`
//! (`-Wl,--export-dynamic-symbol=getrandom`), because the crate `getrandom` looks it up by name.

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::mem::offset_of;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU8, AtomicU64, Ordering::Relaxed};

static BEGUN: AtomicBool = AtomicBool::new(false);
/// What all clocks show, in nanoseconds.
static NOW: AtomicU64 = AtomicU64::new(0);
/// The state of the random numbers.
static RANDOM: AtomicU64 = AtomicU64::new(0);
/// The second byte of all simulated addresses.
static SUBNET: AtomicU8 = AtomicU8::new(0);
/// The machine whose programs run now.
static MACHINE: AtomicU8 = AtomicU8::new(0);

/// Limit for machine numbers. Number 0 is the proxy that connects the machines.
pub const MACHINES_MAX: usize = 32;

/// How a machine reaches another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Link {
    /// The connection goes through the proxy.
    Open,
    /// The machine answers that nobody listens there.
    Refused,
    /// No answer.
    Silent,
}

static LINKS: [[AtomicU8; MACHINES_MAX]; MACHINES_MAX] =
    [const { [const { AtomicU8::new(Link::Open as u8) }; MACHINES_MAX] }; MACHINES_MAX];

/// Switches the process to simulated time and random numbers, for good.
pub fn begin(seed: u64) {
    RANDOM.store(seed, Relaxed);
    // A day after the machines have started. Nothing of this moment is special.
    NOW.store(86_400_000_000_000, Relaxed);
    BEGUN.store(true, Relaxed);
}

/// From now on, programs of this machine run, and its clock shows `now` in nanoseconds.
///
/// # Panics
/// If `machine` is not below [`MACHINES_MAX`].
pub fn enter(machine: usize, now: u64) {
    assert!(machine < MACHINES_MAX, "machine {machine}");
    #[expect(clippy::cast_possible_truncation, reason = "checked in the line above")]
    MACHINE.store(machine as u8, Relaxed);
    NOW.store(now, Relaxed);
}

/// Sets how programs on machine `from` reach machine `to` from now on.
pub fn set_link(from: usize, to: usize, link: Link) {
    LINKS[from][to].store(link as u8, Relaxed);
}

/// Gives the simulation the addresses `127.subnet.0.0/16`, to keep concurrent simulations apart.
pub fn set_subnet(subnet: u8) {
    SUBNET.store(subnet, Relaxed);
}

/// The address under which other machines know a machine.
#[must_use]
pub fn address(machine: u8) -> Ipv4Addr {
    address_between(0, machine)
}

/// The address at which the proxy listens for connections between two machines.
#[must_use]
pub fn address_between(from: u8, to: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, SUBNET.load(Relaxed), from, to)
}

/// The last part of an address at which the proxy lets connections wait for ever, at port
/// [`UNUSED_PORT`].
pub const SILENT: u8 = 255;

/// A port on which no machine listens. Binding it needs no privileges.
pub const UNUSED_PORT: u16 = 1790;

/// Replaces the function of the C library.
///
/// # Safety
/// As in the C library: `time` can be written to.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    if !BEGUN.load(Relaxed) {
        // SAFETY: the arguments are forwarded unchanged.
        return result(unsafe { system()(libc::SYS_clock_gettime, clock, time) });
    }
    let now = NOW.load(Relaxed);
    let (seconds, nanos) = (now / 1_000_000_000, now % 1_000_000_000);
    let start = if clock == libc::CLOCK_REALTIME { 1_800_000_000 } else { 0 };
    let shown = libc::timespec {
        tv_sec: start + i64::try_from(seconds).unwrap_or(i64::MAX - start),
        tv_nsec: i64::try_from(nanos).unwrap_or_default(),
    };
    // SAFETY: the caller's promise.
    unsafe { time.write(shown) };
    0
}

/// Replaces the function of the C library.
///
/// # Safety
/// As in the C library: `len` bytes at `buffer` can be written to.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
    if !BEGUN.load(Relaxed) {
        // SAFETY: the arguments are forwarded unchanged.
        let written = unsafe { system()(libc::SYS_getrandom, buffer, len, flags) };
        return isize::try_from(written).unwrap_or(-1);
    }
    for at in 0..len {
        let byte = next_random().to_le_bytes()[0];
        // SAFETY: within the bytes that the caller promises.
        unsafe { buffer.cast::<u8>().add(at).write(byte) };
    }
    isize::try_from(len).unwrap_or(-1)
}

/// SplitMix64.
fn next_random() -> u64 {
    let state = RANDOM.load(Relaxed).wrapping_add(0x9e37_79b9_7f4a_7c15);
    RANDOM.store(state, Relaxed);
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Replaces the function of the C library. A connection to the address of a simulated machine goes
/// to the proxy.
///
/// # Safety
/// As in the C library: `len` bytes at `address` can be read.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn connect(
    socket: c_int,
    address: *const libc::sockaddr,
    len: libc::socklen_t,
) -> c_int {
    let from = MACHINE.load(Relaxed);
    let is_inet = len as usize >= size_of::<libc::sockaddr_in>()
        // SAFETY: there are enough bytes for an address of the Internet.
        && i32::from(unsafe { (*address).sa_family }) == libc::AF_INET;
    if from == 0 || !is_inet {
        // SAFETY: the arguments are forwarded unchanged.
        return result(unsafe { system()(libc::SYS_connect, socket, address, len) });
    }
    // SAFETY: its family says that it is such an address. It need not be aligned.
    let mut there = unsafe { address.cast::<libc::sockaddr_in>().read_unaligned() };
    let [local, network, between, to] = there.sin_addr.s_addr.to_ne_bytes();
    if local == 127 && between == 0 {
        let link = LINKS[usize::from(from)][usize::from(to) % MACHINES_MAX].load(Relaxed);
        let (from, to, port) = match link {
            _ if to == SILENT => (0, SILENT, UNUSED_PORT.to_be()),
            link if link == Link::Open as u8 => (from, to, there.sin_port),
            link if link == Link::Refused as u8 => (from, to, UNUSED_PORT.to_be()),
            _ => (0, SILENT, UNUSED_PORT.to_be()),
        };
        there.sin_addr.s_addr = u32::from_ne_bytes([local, network, from, to]);
        there.sin_port = port;
    }
    let len = size_of::<libc::sockaddr_in>();
    // SAFETY: an address of this length, which lives long enough.
    result(unsafe { system()(libc::SYS_connect, socket, &raw const there, len) })
}

/// Replaces the function of the C library. A socket for all interfaces gets the address of its
/// simulated machine, because all machines share one kernel.
///
/// # Safety
/// As in the C library: `len` bytes at `requested` can be read.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bind(
    socket: c_int,
    requested: *const libc::sockaddr,
    len: libc::socklen_t,
) -> c_int {
    // SAFETY: the caller's promise.
    let mut bytes = unsafe { std::slice::from_raw_parts(requested.cast(), len as usize) }.to_vec();
    let machine = MACHINE.load(Relaxed);
    let (offset, own) = match bytes.first_chunk().map(|family| u16::from_ne_bytes(*family).into()) {
        Some(libc::AF_INET) => {
            (offset_of!(libc::sockaddr_in, sin_addr), address(machine).octets().to_vec())
        }
        Some(libc::AF_INET6) => {
            let mapped = address(machine).to_ipv6_mapped();
            (offset_of!(libc::sockaddr_in6, sin6_addr), mapped.octets().to_vec())
        }
        _ => (0, Vec::new()),
    };
    if machine != 0
        && let Some(ip) = bytes.get_mut(offset..offset + own.len())
        && ip.iter().all(|byte| *byte == 0)
    {
        ip.copy_from_slice(&own);
    }
    // SAFETY: `bytes` has `len` bytes.
    result(unsafe { system()(libc::SYS_bind, socket, bytes.as_ptr(), len) })
}

/// Replaces the function of the C library, by which older crates get random numbers.
///
/// # Safety
/// As in the C library: the arguments are what the call `number` expects.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn syscall(
    number: c_long,
    one: c_long,
    two: c_long,
    three: c_long,
    four: c_long,
    five: c_long,
    six: c_long,
) -> c_long {
    if number == libc::SYS_getrandom && BEGUN.load(Relaxed) {
        let (buffer, len) = (one as *mut c_void, two.cast_unsigned());
        // SAFETY: the arguments of this call.
        return unsafe { getrandom(buffer, usize::try_from(len).unwrap_or(0), 0) } as c_long;
    }
    // SAFETY: the arguments are forwarded unchanged.
    unsafe { system()(number, one, two, three, four, five, six) }
}

type SystemCall = unsafe extern "C" fn(c_long, ...) -> c_long;

/// The real `syscall` function of the C library.
fn system() -> SystemCall {
    static FOUND: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
    let mut found = FOUND.load(Relaxed);
    if found.is_null() {
        // SAFETY: the name ends with a zero.
        found = unsafe { libc::dlsym(libc::RTLD_NEXT, c"syscall".as_ptr()) };
        assert!(!found.is_null(), "the C library has no function `syscall`");
        FOUND.store(found, Relaxed);
    }
    // SAFETY: the C library declares it like this.
    unsafe { std::mem::transmute::<*mut c_void, SystemCall>(found) }
}

fn result(value: c_long) -> c_int {
    c_int::try_from(value).unwrap_or(-1)
}
