//! Default limits that a client can check before sending a request. A cluster may be configured
//! with stricter limits.

use std::time::Duration;

/// Maximum length of a lock name, in bytes.
pub const NAME_BYTES_MAX: usize = 512;
/// Maximum length of an owner, in bytes.
pub const OWNER_BYTES_MAX: usize = 256;
/// Maximum total size of a holder's metadata keys and values, in bytes.
pub const METADATA_BYTES_MAX: usize = 4096;
/// Maximum number of lock names in one request.
pub const NAMES_MAX: usize = 64;
/// Maximum number of operations in one `Batch` call.
pub const BATCH_OPERATIONS_MAX: usize = 256;
/// Minimum lease TTL.
pub const TTL_MIN: Duration = Duration::from_secs(1);
/// Maximum lease TTL.
pub const TTL_MAX: Duration = Duration::from_hours(24);
/// Maximum lock delay: the time for which a lock stays unavailable after its holder's
/// lease expires.
pub const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

/// Minimum retention period of a done mark, which keeps the lock of a finished job from being
/// acquired again.
pub const KEEP_MIN: Duration = Duration::from_secs(1);

/// Maximum retention period of a done mark: 366 days, long enough for a yearly job.
pub const KEEP_MAX: Duration = Duration::from_hours(366 * 24);

/// Maximum length of a revocation reason, in bytes.
pub const REASON_BYTES_MAX: usize = 256;
