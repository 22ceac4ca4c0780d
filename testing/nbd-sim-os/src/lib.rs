//! Replaces the clock, the random numbers and the routing for programs on simulated machines.
//!
//! Services, tokio and the standard library get all three from the C library. A program that links
//! this crate calls the replacements instead, because the linker prefers a program's own
//! definitions. The replacements forward calls to the kernel until [`begin`] is called.
//!
//! A simulation runs on one thread, and on one machine at a time: see [`enter`]. The seed then
//! determines all random numbers, and only the simulation advances the clock.
//!
//! The package of the program needs a build script that exports `getrandom`
//! (`-Wl,--export-dynamic-symbol=getrandom`), because the crate `getrandom` looks it up by name.

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::mem::offset_of;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU8, AtomicU64, Ordering::Relaxed};

static IS_SIMULATED: AtomicBool = AtomicBool::new(false);
/// The time of the current machine, in nanoseconds.
static NOW: AtomicU64 = AtomicU64::new(0);
/// The state of the random number generator.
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
    /// The machine refuses the connection.
    Refused,
    /// The connection attempt gets no answer.
    Silent,
}

static LINKS: [[AtomicU8; MACHINES_MAX]; MACHINES_MAX] =
    [const { [const { AtomicU8::new(Link::Open as u8) }; MACHINES_MAX] }; MACHINES_MAX];

/// The machines whose network interface has no address yet.
static LACKS_ADDRESS: [AtomicBool; MACHINES_MAX] = [const { AtomicBool::new(false) }; MACHINES_MAX];

/// Permanently switches the process to simulated time and random numbers.
pub fn begin(seed: u64) {
    RANDOM.store(seed, Relaxed);
    // The initial time is arbitrary: one day after boot.
    NOW.store(86_400_000_000_000, Relaxed);
    IS_SIMULATED.store(true, Relaxed);
}

/// Selects the machine whose programs run next, and sets the clock to `now` nanoseconds.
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

/// Sets whether a machine has its address. Without it, programs cannot bind a socket to it.
pub fn set_has_address(machine: usize, has_address: bool) {
    LACKS_ADDRESS[machine].store(!has_address, Relaxed);
}

/// Gives the simulation the addresses `127.subnet.0.0/16`, to keep concurrent simulations apart.
pub fn set_subnet(subnet: u8) {
    SUBNET.store(subnet, Relaxed);
}

/// The address at which other machines reach a machine.
#[must_use]
pub fn address(machine: u8) -> Ipv4Addr {
    address_between(0, machine)
}

/// The address at which the proxy listens for connections between two machines.
#[must_use]
pub fn address_between(from: u8, to: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, SUBNET.load(Relaxed), from, to)
}

/// The last byte of the address that never answers connection attempts.
pub const SILENT: u8 = 255;

/// A port on which no machine listens. Binding it needs no privileges.
pub const UNUSED_PORT: u16 = 1790;

/// Returns the time of the current machine.
///
/// # Safety
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    if !IS_SIMULATED.load(Relaxed) {
        // SAFETY: the arguments are forwarded unchanged.
        return to_c_int(unsafe { real_syscall()(libc::SYS_clock_gettime, clock, time) });
    }
    let now = NOW.load(Relaxed);
    let (seconds, nanos) = (now / 1_000_000_000, now % 1_000_000_000);
    let start = if clock == libc::CLOCK_REALTIME { 1_800_000_000 } else { 0 };
    let simulated = libc::timespec {
        tv_sec: start + i64::try_from(seconds).unwrap_or(i64::MAX - start),
        tv_nsec: i64::try_from(nanos).unwrap_or_default(),
    };
    // SAFETY: the caller guarantees that the pointer is valid.
    unsafe { time.write(simulated) };
    0
}

/// Fills `buffer` with random bytes that the seed determines.
///
/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
    if !IS_SIMULATED.load(Relaxed) {
        // SAFETY: the arguments are forwarded unchanged.
        let written = unsafe { real_syscall()(libc::SYS_getrandom, buffer, len, flags) };
        return isize::try_from(written).unwrap_or(-1);
    }
    for at in 0..len {
        let byte = next_random().to_le_bytes()[0];
        // SAFETY: `at` is below `len`, and the caller guarantees `len` writable bytes.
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

/// Connects a socket. A connection to a simulated machine goes to the proxy instead.
///
/// # Safety
/// `address` must be valid for reads of `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn connect(
    socket: c_int,
    address: *const libc::sockaddr,
    len: libc::socklen_t,
) -> c_int {
    let from = MACHINE.load(Relaxed);
    let is_inet = len as usize >= size_of::<libc::sockaddr_in>()
        // SAFETY: `len` covers an IPv4 address, which includes the family.
        && i32::from(unsafe { (*address).sa_family }) == libc::AF_INET;
    if from == 0 || !is_inet {
        // SAFETY: the arguments are forwarded unchanged.
        return to_c_int(unsafe { real_syscall()(libc::SYS_connect, socket, address, len) });
    }
    // SAFETY: the length and the family prove that this is an IPv4 address.
    let mut target = unsafe { address.cast::<libc::sockaddr_in>().read_unaligned() };
    let [loopback, subnet, source, to] = target.sin_addr.s_addr.to_ne_bytes();
    if loopback == 127 && source == 0 {
        let link = LINKS[usize::from(from)][usize::from(to) % MACHINES_MAX].load(Relaxed);
        let (from, to, port) = match link {
            _ if to == SILENT => (0, SILENT, UNUSED_PORT.to_be()),
            link if link == Link::Open as u8 => (from, to, target.sin_port),
            link if link == Link::Refused as u8 => (from, to, UNUSED_PORT.to_be()),
            _ => (0, SILENT, UNUSED_PORT.to_be()),
        };
        target.sin_addr.s_addr = u32::from_ne_bytes([loopback, subnet, from, to]);
        target.sin_port = port;
    }
    let len = size_of::<libc::sockaddr_in>();
    // SAFETY: `target` has `len` bytes and outlives the call.
    to_c_int(unsafe { real_syscall()(libc::SYS_connect, socket, &raw const target, len) })
}

/// Binds a socket. A socket for all interfaces gets the address of its simulated machine, because
/// all machines share one kernel. See also [`set_has_address`].
///
/// # Safety
/// `requested` must be valid for reads of `len` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn bind(
    socket: c_int,
    requested: *const libc::sockaddr,
    len: libc::socklen_t,
) -> c_int {
    // SAFETY: the caller guarantees that the pointer is valid.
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
    if LACKS_ADDRESS[usize::from(machine)].load(Relaxed)
        && !own.is_empty()
        && bytes.get(offset..offset + own.len()) == Some(own.as_slice())
    {
        // SAFETY: the C library returns a valid pointer to the `errno` of this thread.
        unsafe { libc::__errno_location().write(libc::EADDRNOTAVAIL) };
        return -1;
    }
    if machine != 0
        && let Some(ip) = bytes.get_mut(offset..offset + own.len())
        && ip.iter().all(|byte| *byte == 0)
    {
        ip.copy_from_slice(&own);
    }
    // SAFETY: `bytes` has `len` bytes.
    to_c_int(unsafe { real_syscall()(libc::SYS_bind, socket, bytes.as_ptr(), len) })
}

/// Makes a system call. Intercepts `getrandom`, because older crates call it this way.
///
/// # Safety
/// The arguments must be valid for the system call `number`.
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
    if number == libc::SYS_getrandom && IS_SIMULATED.load(Relaxed) {
        let (buffer, len) = (one as *mut c_void, two.cast_unsigned());
        // SAFETY: the caller guarantees valid arguments for `getrandom`.
        return unsafe { getrandom(buffer, usize::try_from(len).unwrap_or(0), 0) } as c_long;
    }
    // SAFETY: the arguments are forwarded unchanged.
    unsafe { real_syscall()(number, one, two, three, four, five, six) }
}

type SystemCall = unsafe extern "C" fn(c_long, ...) -> c_long;

/// The real `syscall` function of the C library.
fn real_syscall() -> SystemCall {
    static FOUND: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
    let mut found = FOUND.load(Relaxed);
    if found.is_null() {
        // SAFETY: the name is a null-terminated string.
        found = unsafe { libc::dlsym(libc::RTLD_NEXT, c"syscall".as_ptr()) };
        assert!(!found.is_null(), "the C library has no function `syscall`");
        FOUND.store(found, Relaxed);
    }
    // SAFETY: the C library declares `syscall` with this signature.
    unsafe { std::mem::transmute::<*mut c_void, SystemCall>(found) }
}

fn to_c_int(value: c_long) -> c_int {
    c_int::try_from(value).unwrap_or(-1)
}
