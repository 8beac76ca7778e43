//! A node on its own small disk (tmpfs), which can be filled up.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::{need_root, run};

const FILL_BYTES: usize = 64 << 10;

/// A mounted disk. It is unmounted when this is dropped.
pub struct SmallDisk {
    dir: PathBuf,
}

impl SmallDisk {
    /// Mounts a disk of `mib` MiB at `dir`, which is created if necessary.
    ///
    /// # Errors
    /// The process does not run as root, or mounting failed.
    pub fn mount(dir: &Path, mib: u32) -> Result<Self> {
        need_root("a small disk")?;
        std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        run(&[
            "mount",
            "-t",
            "tmpfs",
            "-o",
            &format!("size={mib}m"),
            "tmpfs",
            &dir.display().to_string(),
        ])?;
        Ok(Self { dir: dir.to_owned() })
    }

    fn ballast(&self) -> PathBuf {
        self.dir.join("ballast")
    }

    /// Writes until the disk is full. Returns the number of bytes.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn fill(&self) -> Result<usize> {
        let mut file = File::options().create(true).append(true).open(self.ballast())?;
        let mut size = FILL_BYTES;
        let mut written = 0;
        // Smaller and smaller writes fill the disk to the last byte.
        while size > 0 {
            match file.write(&vec![7; size]) {
                Ok(length @ 1..) => written += length,
                _ => size /= 2,
            }
        }
        Ok(written)
    }

    /// Frees the space again.
    ///
    /// # Errors
    /// The disk was not filled.
    pub fn free(&self) -> Result<()> {
        std::fs::remove_file(self.ballast()).context("the ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmounted lazily, because the node on it may still be exiting.
        let _ = run(&["umount", "-l", &self.dir.display().to_string()]);
    }
}
