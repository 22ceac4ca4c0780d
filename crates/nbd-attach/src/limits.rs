//! Timeouts and sizes, with the reason for each number.

use std::time::Duration;

/// How long a device may complete no request before the device manager replaces its connection.
/// Elections are several times shorter.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The stall timeout doubles after each stall, so that even a very slow request completes. This
/// limit still detects a frozen server after a long outage.
pub(crate) const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(320);

/// How long a socket may block while no device manager runs. Nobody would replace the connection,
/// so only a very long outage may end it.
pub(crate) const UNMANAGED_TIMEOUT: Duration = Duration::from_secs(600);

/// The time before and between the keepalive probes of a managed device. An idle device thus leaves
/// a vanished server after 20 s, before the cluster's default writer timeout of 30 s ends.
pub(crate) const KEEPALIVE_MAX: Duration = Duration::from_secs(5);

/// How long a device may be idle before the device manager reads from it. With [`STALL_TIMEOUT`],
/// the device leaves a frozen server before the cluster's default writer timeout of 30 s ends.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// How often the kernel checks whether an in-flight request has lost its connection. The kernel's
/// timer adds up to 1.7 s. A lower value makes the kernel log more requests as possibly stuck.
pub(crate) const RESEND_CHECK: Duration = Duration::from_millis(500);

/// How long requests wait for a new connection: in effect forever. An error would make file systems
/// read-only. The value fits the kernel's timers on 32-bit machines.
pub(crate) const DEAD_CONNECTION_TIMEOUT: Duration = Duration::from_secs(20 * 24 * 3600);

/// How long a device is without a connection before the kernel must take back its in-flight
/// requests. They then leave with the new connection at once. Otherwise they would wait for their
/// timer once more, and the kernel would log each of them every two seconds.
pub(crate) const SHORT_OUTAGE: Duration = Duration::from_secs(1);

/// How long a device is without a connection before its attempts to connect slow down.
pub const LONG_OUTAGE: Duration = Duration::from_secs(5);

/// How often the task of a device reads its counters.
pub const TICK: Duration = Duration::from_millis(500);

/// How often the device manager looks for changes of which nobody notified it.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How often the device manager checks whether a TLS directory needs a refresh. The check is local.
pub(crate) const REFRESH_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long each tick checks the connection after an event. The kernel reports a dead connection
/// before it closes the socket.
pub(crate) const SUSPICION: Duration = Duration::from_secs(2);

/// How long one read of the kernel's socket tables serves all devices, unless an event follows it.
pub(crate) const SOCKET_TABLE_AGE: Duration = Duration::from_millis(250);

/// The delay between attempts to connect, at first and in a [`LONG_OUTAGE`].
pub const RETRY_DELAY: Duration = Duration::from_millis(100);
pub const LONG_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long the servers may take to describe the volume, and then one of them to attach it. Each
/// step can include an election.
pub const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
pub const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);

/// How long `attach` tries at least to replace the machine's earlier device. An election can delay
/// the disconnect that frees the volume.
pub(crate) const REPLACE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long `attach` waits for a named device. udev opens a device briefly after each change.
pub(crate) const BUSY_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a retrying `attach` waits for a device manager. At boot, both start together.
pub(crate) const MANAGER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long `attach` waits for the device manager to connect a device with TLS.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// The buffer for each direction of a device with TLS. It holds the kernel's usual largest request.
pub(crate) const FORWARD_BYTES: usize = 128 << 10;

/// How long the kernel may take to close the socket of a device with TLS whose server is lost. It
/// only has to finish the request that it is sending, which usually takes milliseconds.
pub(crate) const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// The largest file that this crate reads as a record or a writer ID.
pub(crate) const FILE_BYTES_MAX: u64 = 64 << 10;
