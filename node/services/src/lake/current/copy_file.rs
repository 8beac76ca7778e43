//! A copy for SQL on this node's disk, in the format of [`copy`].

use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use tallymesh_protocol::sql::copy;

/// Size of the steps in which a copy is written, in bytes.
const WRITE_STEP_BYTES: usize = 512 << 10;

/// The file is deleted when this is dropped.
pub struct CopyFile {
    path: PathBuf,
    number: u64,
    /// Length of the content, without the checksums.
    bytes: u64,
}

impl CopyFile {
    /// Writes a copy in small, synced steps. It need not be durable, but otherwise the operating
    /// system would flush half a minute's worth of copies at once, and acknowledgements would wait
    /// behind them.
    pub(super) fn write(dir: &Path, number: u64, content: &[u8]) -> io::Result<Self> {
        // Made first, so that an incomplete file is deleted, too.
        let made = Self { path: dir.join(number.to_string()), number, bytes: content.len() as u64 };
        std::fs::create_dir_all(dir)?;
        let mut file = File::create(&made.path)?;
        for step in content.chunks(WRITE_STEP_BYTES) {
            file.write_all(step)?;
            if step.len() == WRITE_STEP_BYTES {
                file.sync_data()?;
            }
        }
        file.write_all(&copy::checksums(content))?;
        Ok(made)
    }

    pub(super) fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        // Opened for each read, because there may be more copies than file descriptors.
        let file = File::open(&self.path)?;
        copy::read(self.bytes, range, |buffer, offset| file.read_exact_at(buffer, offset))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }
}

impl Drop for CopyFile {
    fn drop(&mut self) {
        // If this fails, the next start deletes it.
        let _ = std::fs::remove_file(&self.path);
    }
}
