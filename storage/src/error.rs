//! Storage errors. An error about damaged data includes the file and the offset, so that an
//! operator can find it.

use std::path::PathBuf;

use rustix::io::Errno;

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

    /// The error of reading an immutable file. If the disk cannot read it, as with a bad sector, it
    /// is damaged, and a fleet can do something about that.
    pub(crate) fn reading(path: impl Into<PathBuf>, source: std::io::Error) -> Self {
        if is_io_error(&source) {
            return Self::damaged(path, 0, format!("the disk cannot read it: {source}"));
        }
        Self::io("read", path, source)
    }

    /// What stood in the way, if a later attempt may succeed.
    pub fn obstacle(&self) -> Option<Obstacle> {
        let Self::Io { source, .. } = self else { return None };
        Obstacle::of(source)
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

/// Why the system refused an operation that may succeed later. It says nothing about the data, so
/// it must never be taken for damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("the node's disk is full, or its quota is used up")]
    DiskFull,
    #[error("the node has too many open files (ulimit -n, LimitNOFILE=, fs.file-max)")]
    Descriptors,
    #[error("the node lacks memory, or has too many mappings (vm.max_map_count)")]
    Memory,
    #[error("the node lacks permissions in its data directory")]
    Permission,
    #[error("a file has reached the node's size limit (ulimit -f, LimitFSIZE=)")]
    FileSize,
}

/// Whether the disk itself has failed (`EIO`), as it does for a bad sector.
pub fn is_io_error(error: &std::io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

impl Obstacle {
    pub fn of(error: &std::io::Error) -> Option<Self> {
        use std::io::ErrorKind::{OutOfMemory, PermissionDenied, QuotaExceeded, StorageFull};
        match (error.kind(), Errno::from_io_error(error)) {
            (StorageFull | QuotaExceeded, _) => Some(Self::DiskFull),
            (OutOfMemory, _) => Some(Self::Memory),
            (PermissionDenied, _) => Some(Self::Permission),
            (_, Some(Errno::MFILE | Errno::NFILE)) => Some(Self::Descriptors),
            (_, Some(Errno::FBIG)) => Some(Self::FileSize),
            _ => None,
        }
    }
}
