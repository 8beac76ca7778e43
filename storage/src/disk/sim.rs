//! A disk in memory that treats a power cut as real ones do: unsynced bytes are lost, torn or
//! zeroed, and file names are forgotten if their directory was not synced. It is deterministic: a
//! seed decides everything that could go either way.

mod fault;
mod inode;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::{Disk, DiskFile, ReadAt, Space, aligned_copy};
use fault::Faults;
use inode::{Inode, NameChange};

/// What a power cut does to bytes that were written but not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsynced {
    /// All of them are lost.
    Drop,
    /// A prefix of random length survives.
    Tear,
    /// They survive, but some 512-byte sectors are zeroes.
    Zero,
}

/// A power cut. Each unsynced change of a name (create, rename, remove) is kept or lost at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PowerCut {
    pub unsynced: Unsynced,
    pub seed: u64,
}

/// Number of operations so far, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    pub reads: u64,
    pub creates: u64,
    pub appends: u64,
    pub syncs: u64,
    pub truncates: u64,
    pub renames: u64,
    pub removes: u64,
    pub dir_creates: u64,
    pub dir_syncs: u64,
}

impl OpCounts {
    /// Returns the number of operations that modified the disk. These are the points at which a
    /// power cut can make a difference.
    pub fn changes(&self) -> u64 {
        self.creates
            + self.appends
            + self.syncs
            + self.truncates
            + self.renames
            + self.removes
            + self.dir_creates
            + self.dir_syncs
    }
}

/// A simulated disk. Clones share it.
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
    gate: Arc<Gate>,
}

/// Blocks modifying operations while the disk simulates a hang.
#[derive(Default)]
struct Gate {
    is_closed: Mutex<bool>,
    opened: Condvar,
}

impl Gate {
    fn pass(&self) {
        let mut is_closed = self.is_closed.lock();
        self.opened.wait_while(&mut is_closed, |is_closed| *is_closed);
    }

    fn set(&self, is_closed: bool) {
        *self.is_closed.lock() = is_closed;
        self.opened.notify_all();
    }
}

#[derive(Clone, Default)]
struct State {
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    /// File names as a running process sees them, and as they are on the medium.
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    /// Changes of names that are not on the medium yet, in order.
    name_changes: Vec<NameChange>,
    dirs: BTreeSet<PathBuf>,
    counts: OpCounts,
    faults: Faults,
    /// Number of restarts. Files that were opened before the last restart count as closed.
    boot: u64,
}

struct SimFile {
    disk: SimDisk,
    inode: u64,
    boot: u64,
}

impl SimDisk {
    pub fn new() -> Self {
        Self::default()
    }

    /// An independent copy of the disk, to try several outcomes from one state.
    pub fn fork(&self) -> Self {
        Self { state: Arc::new(Mutex::new(self.state.lock().clone())), gate: Arc::default() }
    }

    pub fn counts(&self) -> OpCounts {
        self.state.lock().counts
    }

    /// Cuts the power at the `changes`-th modifying operation from now (1 is the next one). That
    /// operation and all later ones fail until [`SimDisk::crash`]. The bytes it wrote are left
    /// unsynced, so the power cut may tear them.
    pub fn fail_after(&self, changes: u64) {
        let mut state = self.state.lock();
        state.faults.cut_at = Some(state.counts.changes() + changes);
    }

    /// Whether the operation given to [`SimDisk::fail_after`] was reached.
    pub fn is_cut(&self) -> bool {
        self.state.lock().faults.is_cut
    }

    /// Simulates a power cut and a restart: `cut` decides what happens to unsynced data, open files
    /// are closed, and all injected faults except the capacity limit are cleared.
    pub fn crash(&self, cut: PowerCut) {
        self.state.lock().crash(cut);
    }

    /// Kills and restarts the process while the machine keeps running: nothing is lost, but
    /// unsynced data stays unsynced.
    pub fn kill(&self) {
        self.state.lock().restart();
    }

    /// Makes the next sync of a file fail. As on Linux, its dirty bytes are then dropped: they can
    /// be read until a power cut, but the medium has zeroes instead, and later syncs succeed.
    pub fn fail_next_sync(&self) {
        self.state.lock().faults.fail_next_sync = true;
    }

    /// Until the next restart every sync reports success without writing anything, like a drive
    /// with a lying cache. A power cut then loses data that was acknowledged.
    pub fn lie(&self) {
        self.state.lock().faults.lies = true;
    }

    /// Restores `past`, an earlier [`SimDisk::fork`], in the state that a power cut would leave it
    /// in, like reverting a virtual machine to a snapshot. Open files are closed.
    pub fn set_back(&self, past: &Self, cut: PowerCut) {
        let past = past.state.lock().clone();
        let mut state = self.state.lock();
        *state = State { boot: state.boot, counts: state.counts, ..past };
        state.crash(cut);
    }

    /// From now on operations that change something block until [`SimDisk::go_on`], like a disk
    /// that hangs without failing. Reads still work. For tests with real threads.
    pub fn hang(&self) {
        self.gate.set(true);
    }

    /// Releases the blocked operations and ends [`SimDisk::hang`].
    pub fn go_on(&self) {
        self.gate.set(false);
    }

    /// Limits the total size of all files, in bytes. An append that exceeds it writes what fits and
    /// fails. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().faults.capacity_bytes = bytes;
    }

    /// While this is set, opening a file fails as in a process that has too many open files.
    pub fn lack_descriptors(&self, lacks: bool) {
        self.state.lock().faults.lacks_descriptors = lacks;
    }

    /// While this is set, removing a file fails for lack of permission.
    pub fn deny_removals(&self, denies: bool) {
        self.state.lock().faults.denies_removals = denies;
    }

    /// While this is set, reading from an open file fails for lack of permission, as it can on NFS.
    pub fn deny_reads(&self, denies: bool) {
        self.state.lock().faults.denies_reads = denies;
    }

    /// Runs `work`, in which only the `nth` file to be opened, counted from 0, lacks a descriptor.
    /// `None` if it did not open so many.
    pub fn with_failed_open<T>(&self, nth: u64, work: impl FnOnce() -> T) -> Option<T> {
        self.state.lock().faults.opens_left = Some(nth);
        let outcome = work();
        self.state.lock().faults.opens_left.take().is_none().then_some(outcome)
    }

    /// Flips one bit on the medium and in the cache, like damage at rest.
    ///
    /// # Errors
    /// There is no such file or byte.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u8) -> io::Result<()> {
        let mut state = self.state.lock();
        let inode = state.file(path)?;
        inode
            .flip(offset as usize, bit)
            .ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))
    }

    /// Puts some bytes of a file on bad sectors: every read that includes one fails with `EIO`.
    ///
    /// # Errors
    /// There is no such file.
    pub fn make_unreadable(&self, path: &Path, bytes: std::ops::Range<usize>) -> io::Result<()> {
        self.state.lock().file(path).map(|inode| inode.unreadable.push(bytes))
    }

    /// Creates a durable file, to set up a test or to damage a file.
    pub fn put(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.state.lock();
        let id = state.new_inode();
        state.inodes.insert(id, Inode::durable(bytes));
        state.names.insert(path.to_owned(), id);
        state.durable_names.insert(path.to_owned(), id);
        let dirs: Vec<PathBuf> = path.ancestors().skip(1).map(Path::to_owned).collect();
        state.dirs.extend(dirs);
    }

    /// Names and bytes of all files as a running process sees them.
    pub fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let state = self.state.lock();
        state
            .names
            .iter()
            .filter_map(|(path, id)| Some((path.clone(), state.inodes.get(id)?.cached().to_vec())))
            .collect()
    }
}

impl State {
    fn new_inode(&mut self) -> u64 {
        self.next_inode += 1;
        self.next_inode
    }

    fn file(&mut self, path: &Path) -> io::Result<&mut Inode> {
        let id = *self.names.get(path).ok_or_else(not_found)?;
        self.inodes.get_mut(&id).ok_or_else(not_found)
    }

    fn directory_of(&self, path: &Path) -> io::Result<()> {
        let known =
            path.parent().is_none_or(|dir| dir.as_os_str().is_empty() || self.dirs.contains(dir));
        if known { Ok(()) } else { Err(not_found()) }
    }

    fn used_bytes(&self) -> u64 {
        self.names
            .values()
            .filter_map(|id| self.inodes.get(id))
            .map(|inode| inode.cached().len() as u64)
            .sum()
    }

    /// Returns the number of bytes that still fit on the disk.
    fn room(&self) -> usize {
        let room = self
            .faults
            .capacity_bytes
            .map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used_bytes()));
        usize::try_from(room).unwrap_or(usize::MAX)
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.name_changes.push(change);
    }

    fn crash(&mut self, cut: PowerCut) {
        let mut random = fault::SplitMix::new(cut.seed);
        for change in std::mem::take(&mut self.name_changes) {
            if random.coin() {
                change.apply(&mut self.durable_names);
            }
        }
        self.names = self.durable_names.clone();
        let live: BTreeSet<u64> = self.names.values().copied().collect();
        self.inodes.retain(|id, _| live.contains(id));
        for inode in self.inodes.values_mut() {
            inode.crash(cut.unsynced, &mut random);
        }
        self.restart();
    }

    fn restart(&mut self) {
        self.boot += 1;
        self.faults = Faults { capacity_bytes: self.faults.capacity_bytes, ..Faults::default() };
    }

    /// Counts a modifying operation. Returns `Err` if the power is already cut, and `Ok(true)` if
    /// it is cut during this operation.
    fn begin(&mut self, count: fn(&mut OpCounts) -> &mut u64) -> io::Result<bool> {
        self.faults.check()?;
        *count(&mut self.counts) += 1;
        Ok(self.faults.reach(self.counts.changes()))
    }

    fn begin_read(&mut self) -> io::Result<()> {
        self.faults.check()?;
        self.counts.reads += 1;
        Ok(())
    }
}

fn not_found() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

fn done(is_cut: bool) -> io::Result<()> {
    if is_cut { Err(fault::power_cut()) } else { Ok(()) }
}

impl Disk for SimDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.gate.pass();
        let mut state = self.state.lock();
        if state.dirs.contains(dir) {
            return state.faults.check();
        }
        done(state.begin(|c| &mut c.dir_creates)?)?;
        let dirs: Vec<PathBuf> = dir.ancestors().map(Path::to_owned).collect();
        state.dirs.extend(dirs);
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.gate.pass();
        let mut state = self.state.lock();
        state.faults.open()?;
        state.faults.check()?;
        state.directory_of(path)?;
        if state.names.contains_key(path) {
            return Err(io::Error::from(io::ErrorKind::AlreadyExists));
        }
        let is_cut = state.begin(|c| &mut c.creates)?;
        let inode = state.new_inode();
        state.inodes.insert(inode, Inode::default());
        state.change_name(NameChange::Create { path: path.to_owned(), inode });
        done(is_cut)?;
        Ok(Box::new(SimFile { disk: self.clone(), inode, boot: state.boot }))
    }

    fn append(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.faults.open()?;
        state.begin_read()?;
        let inode = *state.names.get(path).ok_or_else(not_found)?;
        state.file(path)?.open_at_end();
        Ok(Box::new(SimFile { disk: self.clone(), inode, boot: state.boot }))
    }

    fn read(&self, path: &Path) -> io::Result<Bytes> {
        let mut state = self.state.lock();
        state.faults.open()?;
        state.begin_read()?;
        let file = state.file(path)?;
        file.read(0, file.cached().len()).map(aligned_copy)
    }

    fn read_at(&self, path: &Path, offset: u64, len: usize) -> io::Result<Bytes> {
        let mut state = self.state.lock();
        state.faults.open()?;
        state.begin_read()?;
        state.file(path)?.read(offset, len).map(aligned_copy)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn ReadAt>> {
        let mut state = self.state.lock();
        state.faults.open()?;
        state.begin_read()?;
        let inode = *state.names.get(path).ok_or_else(not_found)?;
        Ok(Arc::new(SimFile { disk: self.clone(), inode, boot: state.boot }))
    }

    fn truncate(&self, path: &Path, len: u64) -> io::Result<()> {
        self.gate.pass();
        let mut state = self.state.lock();
        state.faults.open()?;
        state.faults.check()?;
        if len > state.file(path)?.cached().len() as u64 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "a file is only ever cut shorter",
            ));
        }
        let is_cut = state.begin(|c| &mut c.truncates)?;
        let inode = state.file(path)?;
        inode.cut(len as usize);
        if !is_cut {
            inode.sync();
        }
        done(is_cut)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.gate.pass();
        let mut state = self.state.lock();
        state.faults.check()?;
        state.directory_of(to)?;
        let inode = *state.names.get(from).ok_or_else(not_found)?;
        let is_cut = state.begin(|c| &mut c.renames)?;
        state.change_name(NameChange::Rename { from: from.to_owned(), to: to.to_owned(), inode });
        done(is_cut)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.gate.pass();
        let mut state = self.state.lock();
        state.faults.check()?;
        state.file(path)?;
        if state.faults.denies_removals {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let is_cut = state.begin(|c| &mut c.removes)?;
        state.change_name(NameChange::Remove { path: path.to_owned() });
        done(is_cut)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut state = self.state.lock();
        state.faults.open()?;
        state.begin_read()?;
        if !state.dirs.contains(dir) {
            return Err(not_found());
        }
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.filter_map(|path| path.file_name()?.to_str().map(str::to_owned)).collect())
    }

    fn len(&self, path: &Path) -> io::Result<u64> {
        let mut state = self.state.lock();
        state.begin_read()?;
        Ok(state.file(path)?.cached().len() as u64)
    }

    fn exists(&self, path: &Path) -> bool {
        let state = self.state.lock();
        state.names.contains_key(path) || state.dirs.contains(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.gate.pass();
        let mut state = self.state.lock();
        state.faults.open()?;
        done(state.begin(|c| &mut c.dir_syncs)?)?;
        if state.faults.lies {
            return Ok(());
        }
        let changes = std::mem::take(&mut state.name_changes);
        for change in changes {
            if change.is_in(dir) {
                change.apply(&mut state.durable_names);
            } else {
                state.name_changes.push(change);
            }
        }
        Ok(())
    }

    fn space(&self, _path: &Path) -> io::Result<Space> {
        let mut state = self.state.lock();
        state.begin_read()?;
        let total_bytes = state.faults.capacity_bytes.unwrap_or(u64::MAX);
        Ok(Space { free_bytes: total_bytes.saturating_sub(state.used_bytes()), total_bytes })
    }
}

impl SimFile {
    fn state(&self) -> io::Result<parking_lot::MutexGuard<'_, State>> {
        let state = self.disk.state.lock();
        if state.boot == self.boot {
            Ok(state)
        } else {
            Err(io::Error::other("the process that opened this file is gone"))
        }
    }
}

impl ReadAt for SimFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.state()?;
        state.begin_read()?;
        if state.faults.denies_reads {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let file = state.inodes.get(&self.inode).ok_or_else(not_found)?;
        buffer.copy_from_slice(file.read(offset, buffer.len())?);
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.disk.gate.pass();
        let mut state = self.state()?;
        let is_cut = state.begin(|c| &mut c.appends)?;
        let room = state.room();
        let inode = state.inodes.get_mut(&self.inode).ok_or_else(not_found)?;
        inode.rewind_failed();
        let fits = bytes.len().min(room.saturating_add(inode.ahead()));
        inode.append(&bytes[..fits]);
        done(is_cut)?;
        if fits < bytes.len() {
            inode.fail_append(fits);
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn write_ahead(&mut self, zeroes: usize) -> io::Result<()> {
        self.disk.gate.pass();
        let mut state = self.state()?;
        let is_cut = state.begin(|c| &mut c.appends)?;
        let room = state.room();
        let inode = state.inodes.get_mut(&self.inode).ok_or_else(not_found)?;
        let fits = zeroes.min(room.saturating_add(inode.ahead()));
        inode.write_ahead(fits);
        done(is_cut)?;
        if fits < zeroes { Err(io::Error::from(io::ErrorKind::StorageFull)) } else { Ok(()) }
    }

    fn cut_ahead(&mut self) -> io::Result<()> {
        self.disk.gate.pass();
        let mut state = self.state()?;
        let is_cut = state.begin(|c| &mut c.truncates)?;
        state.inodes.get_mut(&self.inode).ok_or_else(not_found)?.cut_ahead();
        done(is_cut)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.disk.gate.pass();
        let mut state = self.state()?;
        done(state.begin(|c| &mut c.syncs)?)?;
        if state.faults.lies {
            return Ok(());
        }
        let fails = std::mem::take(&mut state.faults.fail_next_sync);
        let inode = state.inodes.get_mut(&self.inode).ok_or_else(not_found)?;
        if fails {
            inode.lose_unsynced();
            return Err(io::Error::other("injected sync error"));
        }
        inode.sync();
        Ok(())
    }
}
