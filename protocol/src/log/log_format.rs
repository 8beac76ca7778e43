//! The version numbers of the format of log entries, each named after the feature that it
//! introduced. A cluster uses a version only when all its nodes can read it.

/// 3: parts have request numbers, by which a shard recognises a retried request. Used for entries
/// that contain such a number. The sender must make sure that all replicas can read this format.
pub const FORMAT_NUMBERED: u16 = 3;
/// 4: no new entries for shards, but the settings of a cluster can change while it runs, which
/// older builds would ignore.
pub const FORMAT_SETTINGS: u16 = 4;
/// 5: batches with weights, keyed identity hashes, and ids that contain routing bits. Builds that
/// only read older formats cannot join a cluster that uses them.
pub const FORMAT_WEIGHTS: u16 = 5;
/// 6: windows can be moved to history files. Only proposed if all members run a build that supports
/// it.
pub const FORMAT_HISTORY: u16 = 6;
/// 7: no new entries for shards, but a cluster can have API keys, limits of tenants and an audit
/// log, which older builds would not know.
pub const FORMAT_KEYS: u16 = 7;
/// 8: no new entries for shards, but a cluster can sample events and have schemas for them, which
/// older builds would not know.
pub const FORMAT_INTAKE: u16 = 8;
/// 9: batches with raw events, the setting for their retention, and entries about them. Only
/// written if all members run a build that supports it.
pub const FORMAT_RAW: u16 = 9;
/// 10: parts that change profiles ([`crate::profile::ProfileChanges`]), and metrics that use
/// profiles. Only written if all members run a build that supports it.
pub const FORMAT_PROFILES: u16 = 10;
/// 11: no new entries for shards, but events of one name may be spread over several shards, and
/// older builds would send them elsewhere.
pub const FORMAT_HOT: u16 = 11;
/// 12: no new entries for shards, but a cluster can store dashboards and alert rules, which older
/// builds would not know.
pub const FORMAT_DOCUMENTS: u16 = 12;
/// 13: windows of a metric can be recomputed from raw events. Only proposed if all members run a
/// build that supports it.
pub const FORMAT_REPLAY: u16 = 13;
/// 14: individual metrics and tenants can have a shorter retention. Only proposed if all members
/// run a build that supports it.
pub const FORMAT_OWN_RETENTION: u16 = 14;
/// 15: windows in history files can be recomputed too. Only proposed if all members run a build
/// that supports it.
pub const FORMAT_ANEW: u16 = 15;
/// 16: history files of raw events have property columns. Only written if all members run a build
/// that supports it.
pub const FORMAT_COLUMNS: u16 = 16;
/// 17: events can be deleted. Only proposed if all members run a build that supports it.
pub const FORMAT_TAKEN: u16 = 17;
/// 18: an unreadable file of raw events can be abandoned, and deleting a dashboard also ends the
/// links to it. Only used once the builds of all members know it.
pub const FORMAT_LOST: u16 = 18;
/// 19: journey rows ([`super::parcel`]), the setting for their retention, batches that say whose
/// events they hold, and merged files of raw events. Only written if all members run a build that
/// supports it.
/// Files of raw events are merged from this format on.
pub const FORMAT_JOURNEYS: u16 = 19;
/// 20: a deletion names the files of raw events that have to be rewritten. Only proposed if all
/// members run a build that supports it.
pub const FORMAT_HOLDERS: u16 = 20;
/// 21: no new entries for shards, but a snapshot may list its history files outside its manifest.
/// Only written if all members run a build that supports it.
pub const FORMAT_LISTS: u16 = 21;
/// 22: windows can be rolled up and moved to history files while their partition is still written
/// to, a block can be moved in pieces, and files can be excluded from merges. Only proposed if all
/// members run a build that supports it.
pub const FORMAT_EARLY: u16 = 22;
/// 23: the entry that ends a replay also works out again when windows are sealed and rolled up.
/// Only proposed if all members run a build that supports it.
pub const FORMAT_RESCHEDULE: u16 = 23;
/// 24: no new entries for shards, but a cluster remembers which times a new metric has not counted,
/// which older builds would not know.
pub const FORMAT_UNCOUNTED: u16 = 24;
/// 25: shards release the numbers of deleted events day by day, and people can be forgotten in
/// several passes, of which an older build would take the first for the last. Only used if all
/// members run a build that supports it.
pub const FORMAT_PASSES: u16 = 25;
/// 26: no new entries for shards, but a cluster remembers the earlier definitions of its metrics,
/// which older builds would not know.
pub const FORMAT_EARLIER: u16 = 26;
/// 27: of several values in one millisecond the greatest is the last, whatever the ids of their
/// events. Only switched on if all members run a build that supports it.
pub const FORMAT_LAST_BY_VALUE: u16 = 27;
/// 28: lost files of windows can be rebuilt or given up. Only proposed if all members run a build
/// that supports it.
pub const FORMAT_REPAIR: u16 = 28;
/// 29: no new entries for shards, but a cluster keeps no earlier versions of its replay orders, and
/// drops those of other documents when room is short. Only if all members run a build that does.
pub const FORMAT_PROGRESS: u16 = 29;
/// 30: lost files of windows can be replaced by several, and a file beside the shards can be put
/// back from a backup. Only proposed if all members run a build that supports it.
pub const FORMAT_STAGED: u16 = 30;
/// 31: no new entries for shards, but a recovery can end API keys and forget each person up to a
/// time of their own, and the dates of a loss can be set. Older builds would ignore all of that.
pub const FORMAT_RECOVERY: u16 = 31;
/// 32: event ids do not age during outages. Only switched on if all members run a build that
/// supports it.
pub const FORMAT_OUTAGES: u16 = 32;
/// 33: a web page cannot take a server's room in a profile, nor one tenant the others' in the audit
/// log and among earlier documents. What has expired is recorded for a tenant and a metric together.
/// Only if all members run a build that does so.
pub const FORMAT_SHARES: u16 = 33;
/// 34: no new entries for shards, but the last admin key stays when two are revoked at once. Only
/// if all members run a build that does so.
pub const FORMAT_LAST_ADMIN: u16 = 34;
/// 35: shards record the time of their earliest event, so that a longer retention marks only what
/// may really be gone. Keys lose a named query when it is deleted. Only if all members run a build
/// that does so.
pub const FORMAT_EARLIEST: u16 = 35;
/// The newest format that this build reads.
pub const FORMAT: u16 = FORMAT_EARLIEST;
