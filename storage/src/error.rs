//! Storage errors. An error about damaged data includes the file and the offset, so that an
//! operator can find it.

use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("{action} {path}: {source}")]
    Io { action: &'static str, path: PathBuf, source: std::io::Error },
    #[error("damaged: {path} at byte {offset}: {detail}")]
    Damaged { path: PathBuf, offset: u64, detail: String },
    #[error("{path}: format version {found} is not supported (this build reads {known})")]
    Version { path: PathBuf, found: u32, known: u32 },
    /// An earlier write or sync failed. Nothing more is accepted until a restart has read back what
    /// is really on disk.
    #[error("stopped after a failed write: {0}")]
    Poisoned(String),
    /// The writer of the log panicked and its files are read again, as after a crash. Whether the
    /// request was written is unknown.
    #[error("the writer of the log panicked and is recovering from its files")]
    WriterLost,
    /// Nothing was written. The same request may be made again later.
    #[error(
        "the log has {queued_bytes} bytes waiting to be written, at most {limit_bytes}: try again \
         later"
    )]
    Overloaded { queued_bytes: usize, limit_bytes: usize },
    #[error("{0}")]
    Invalid(String),
}

impl StorageError {
    pub fn io(action: &'static str, path: impl Into<PathBuf>, source: std::io::Error) -> Self {
        Self::Io { action, path: path.into(), source }
    }

    /// Whether the disk was full. If the operation left nothing incomplete, a later retry may
    /// succeed.
    pub fn lacks_room(&self) -> bool {
        matches!(self, Self::Io { source, .. } if lacks_room(source))
    }

    /// Whether a file is damaged or missing, as opposed to a fault that may pass.
    pub fn is_damage(&self) -> bool {
        use std::io::ErrorKind::{NotFound, UnexpectedEof};
        match self {
            Self::Io { source, .. } => matches!(source.kind(), NotFound | UnexpectedEof),
            other => matches!(other, Self::Damaged { .. }),
        }
    }

    pub fn damaged(path: impl Into<PathBuf>, offset: u64, detail: impl Into<String>) -> Self {
        Self::Damaged { path: path.into(), offset, detail: detail.into() }
    }
}

/// Whether the disk is full, or the quota on it is used up.
pub(crate) fn lacks_room(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}
