//! Limits of the transport. All data that is queued, in flight or being received is bounded per
//! peer.

use std::time::Duration;

use tallymesh_protocol::limits::ENTRY_BYTES_MAX;

/// Frame versions that this build speaks.
pub const VERSION_MIN: u8 = 1;
pub const VERSION_MAX: u8 = 1;
/// Maximum size of a frame's body, in bytes. Kept small so that urgent frames do not wait long
/// behind it.
pub const CHUNK_BYTES_MAX: usize = 128 << 10;
/// Maximum size of a frame, in bytes.
pub const FRAME_BYTES_MAX: usize = 256 << 10;
/// Overhead that each frame is charged in the flow-control window, in bytes.
pub const FRAME_COST_BYTES: usize = 256;
/// Maximum size of a request or answer, in bytes: a log entry and its metadata. Files are
/// transferred by [`super::bulk`].
pub const MESSAGE_BYTES_MAX: usize = ENTRY_BYTES_MAX + (1 << 20);
/// Maximum size of a request or answer in the urgent lane, in bytes. Larger ones use the normal
/// lane.
pub const URGENT_BYTES_MAX: usize = 16 << 10;
/// Flow-control window of the normal lane: bytes sent to a peer and not yet credited.
pub const WINDOW_BYTES: usize = 1 << 20;
/// Flow-control window of the urgent lane, which the normal lane cannot use up.
pub const URGENT_WINDOW_BYTES: usize = 128 << 10;
/// Maximum number of bytes queued for one peer in each lane. Further messages are refused.
pub const QUEUED_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
/// Maximum total size of partly received messages from one peer, in bytes, as announced by their
/// first frames. Further messages are refused.
pub const ARRIVING_BYTES_MAX: usize = 3 * MESSAGE_BYTES_MAX;
/// Maximum number of pending calls to one peer.
pub const CALLS_MAX: usize = 4_096;
/// Maximum number of requests from one peer that are processed at the same time.
pub const REQUESTS_MAX: usize = 1_024;
/// How long after the caller's deadline the receiver aborts a request. With the same deadline on
/// both sides, callers would see either a timeout or a refusal, at random.
pub const WORK_AFTER_DEADLINE_MAX: Duration = Duration::from_millis(100);
/// Maximum length of a refusal's detail text, in bytes. The rest is cut off.
pub const DETAIL_BYTES_MAX: usize = 1_024;

/// Maximum number of unauthenticated connections to the peer port.
pub const HANDSHAKES_MAX: usize = 64;
/// Maximum number of unauthenticated connections from one address. Nodes on the same host share
/// this limit.
pub const HANDSHAKES_PER_ADDRESS_MAX: usize = 16;
/// Timeout for a new connection to be authenticated and ready for use.
pub const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(3);
/// Maximum size of a handshake message, in bytes.
pub const HANDSHAKE_BYTES_MAX: usize = 4 << 10;
/// A refused connection is kept open this long, and at most this many bytes of it are read, so that
/// the other side can read the reason.
pub const LINGER_TIME_MAX: Duration = Duration::from_millis(500);
pub const LINGER_BYTES_MAX: usize = 64 << 10;
/// How long before a certificate expires the warnings begin, and how often they are repeated.
pub const EXPIRY_WARNING_TIME: Duration = Duration::from_secs(14 * 24 * 3_600);
pub const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// How often certificate files are checked when no new connections are being made.
pub const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(3_600);
/// Invalid frames are logged at most this often.
pub const INVALID_FRAME_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for establishing a TCP connection.
pub const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);
/// TCP user timeout: a connection ends when sent data stays unacknowledged for this long. Gossip
/// usually notices earlier; the system's default is about 15 minutes.
pub const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_secs(20);
/// First delay before a peer is dialled again. It doubles up to [`REDIAL_WAIT_MAX`].
pub const REDIAL_WAIT_MIN: Duration = Duration::from_millis(100);
pub const REDIAL_WAIT_MAX: Duration = Duration::from_secs(2);
/// Of two nodes that know each other, the one with the lower id dials. The other one waits this
/// long before it tries as well.
pub const DIAL_GRACE: Duration = Duration::from_millis(700);
/// A dial that began at most this long after another connection was established counts as
/// simultaneous: the dialling node did not know of that connection, so the two crossed.
pub const CROSS_TIME_MAX: Duration = DIAL_GRACE;
/// How often the dialer checks whether any address is due to be dialled.
pub const DIAL_TICK: Duration = Duration::from_millis(50);

/// Maximum number of concurrent bulk transfers that a node serves, to all peers together.
pub const BULK_STREAMS_MAX: usize = 4;
/// Maximum size of a block in a bulk transfer, in bytes. Each block has a checksum.
pub const BULK_BLOCK_BYTES: usize = 256 << 10;
/// Maximum length of a bulk file's name, in bytes.
pub const BULK_NAME_BYTES_MAX: usize = 256;
/// A bulk transfer without progress for this long is aborted.
pub const BULK_STALL_MAX: Duration = Duration::from_secs(10);

const _: () = {
    assert!(CHUNK_BYTES_MAX + FRAME_COST_BYTES <= FRAME_BYTES_MAX);
    // Credit is returned a quarter of a window at a time, so a frame must fit into the rest of the
    // window.
    assert!(CHUNK_BYTES_MAX + FRAME_COST_BYTES <= WINDOW_BYTES / 2);
    assert!(URGENT_BYTES_MAX + FRAME_COST_BYTES <= URGENT_WINDOW_BYTES / 2);
    assert!(URGENT_BYTES_MAX <= CHUNK_BYTES_MAX);
    assert!(QUEUED_BYTES_MAX >= MESSAGE_BYTES_MAX && ARRIVING_BYTES_MAX >= MESSAGE_BYTES_MAX);
    assert!(BULK_BLOCK_BYTES <= FRAME_BYTES_MAX);
    assert!(HANDSHAKES_PER_ADDRESS_MAX <= HANDSHAKES_MAX / 2);
};
