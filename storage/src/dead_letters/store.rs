//! The tables of the database: letters by tenant and id, and totals that are updated in the same
//! transaction.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use redb::{Database, ReadableDatabase, ReadableTable, Table, TableDefinition, WriteTransaction};

use super::record::{DeadLetter, NewLetter};
use super::{DeadLetterLimits, Request, TenantLetters};
use crate::StorageError;

const LETTERS: TableDefinition<'_, (&str, u64), &[u8]> = TableDefinition::new("letters_v2");
/// An obsolete table that mapped each id to its tenant. It is deleted when the store opens.
const TENANTS: TableDefinition<'_, u64, &str> = TableDefinition::new("tenants_v2");
const TOTALS: TableDefinition<'_, &str, u64> = TableDefinition::new("totals_v2");
/// Count, bytes and dropped letters of each tenant.
const TENANT_TOTALS: TableDefinition<'_, &str, (u64, u64, u64)> =
    TableDefinition::new("tenant_totals_v2");
/// Page cache of the database, in bytes. It is small because letters are rarely read.
const CACHE_BYTES: usize = 4 << 20;

pub(super) struct Store {
    path: PathBuf,
    database: Database,
    totals: Totals,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub count: u64,
    pub bytes: u64,
    pub dropped: u64,
    next_id: u64,
}

pub(super) struct Written {
    pub totals: Totals,
    /// Number of letters that each request removed.
    pub removed: Vec<u64>,
}

impl Store {
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let fail = |e: redb::Error| failed(path, e);
        let database = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create(path)
            .map_err(|e| fail(e.into()))?;
        let transaction = database.begin_write().map_err(|e| fail(e.into()))?;
        transaction.delete_table(TENANTS).map_err(|e| fail(e.into()))?;
        let totals = Tables::open(&transaction).map(|tables| tables.totals).map_err(fail)?;
        transaction.commit().map_err(|e| fail(e.into()))?;
        Ok(Self { path: path.to_owned(), database, totals })
    }

    pub fn totals(&self) -> Totals {
        self.totals
    }

    pub fn write(
        &self,
        group: &[Request],
        limits: DeadLetterLimits,
    ) -> Result<Written, StorageError> {
        self.try_write(group, limits).map_err(|e| failed(&self.path, e))
    }

    fn try_write(
        &self,
        group: &[Request],
        limits: DeadLetterLimits,
    ) -> Result<Written, redb::Error> {
        let transaction = self.database.begin_write()?;
        let mut removed = Vec::with_capacity(group.len());
        let mut tables = Tables::open(&transaction)?;
        for request in group {
            let before = tables.totals.count;
            match request {
                Request::Add(tenant, new, _) => {
                    for letter in new {
                        tables.add(tenant.as_str(), letter)?;
                    }
                    removed.push(0);
                }
                Request::Remove(tenant, ids, _) => {
                    for id in ids {
                        tables.remove(tenant.as_str(), *id)?;
                    }
                    removed.push(before - tables.totals.count);
                }
            }
        }
        tables.make_room(|all| all.count > limits.count_max, |of| of.count)?;
        tables.make_room(|all| all.bytes > limits.bytes_max, |of| of.bytes)?;
        let totals = tables.finish()?;
        transaction.commit()?;
        Ok(Written { totals, removed })
    }

    pub fn list(
        &self,
        tenant: &str,
        before: Option<u64>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>, StorageError> {
        let read = || -> Result<Vec<DeadLetter>, redb::Error> {
            let letters = self.database.begin_read()?.open_table(LETTERS)?;
            let mut out = Vec::new();
            for entry in
                letters.range((tenant, 0)..(tenant, before.unwrap_or(u64::MAX)))?.rev().take(limit)
            {
                let (key, value) = entry?;
                let (_, id) = key.value();
                out.extend(
                    NewLetter::decode(value.value()).map(|letter| DeadLetter { id, letter }),
                );
            }
            Ok(out)
        };
        read().map_err(|e| failed(&self.path, e))
    }

    pub fn get(&self, tenant: &str, ids: &[u64]) -> Result<Vec<DeadLetter>, StorageError> {
        let read = || -> Result<Vec<DeadLetter>, redb::Error> {
            let letters = self.database.begin_read()?.open_table(LETTERS)?;
            let mut out = Vec::new();
            for &id in ids {
                let letter =
                    letters.get((tenant, id))?.and_then(|value| NewLetter::decode(value.value()));
                out.extend(letter.map(|letter| DeadLetter { id, letter }));
            }
            Ok(out)
        };
        read().map_err(|e| failed(&self.path, e))
    }

    pub fn totals_of(&self, tenant: &str) -> Result<TenantLetters, StorageError> {
        let read = || -> Result<TenantLetters, redb::Error> {
            let totals = self.database.begin_read()?.open_table(TENANT_TOTALS)?;
            Ok(totals
                .get(tenant)?
                .map(|value| TenantLetters::from(value.value()))
                .unwrap_or_default())
        };
        read().map_err(|e| failed(&self.path, e))
    }
}

impl From<(u64, u64, u64)> for TenantLetters {
    fn from((count, bytes, dropped): (u64, u64, u64)) -> Self {
        Self { count, bytes, dropped }
    }
}

/// All tables, opened within one write transaction.
struct Tables<'t> {
    letters: Table<'t, (&'static str, u64), &'static [u8]>,
    all: Table<'t, &'static str, u64>,
    of_tenants: Table<'t, &'static str, (u64, u64, u64)>,
    totals: Totals,
}

impl<'t> Tables<'t> {
    fn open(transaction: &'t WriteTransaction) -> Result<Self, redb::Error> {
        let all = transaction.open_table(TOTALS)?;
        Ok(Self {
            letters: transaction.open_table(LETTERS)?,
            of_tenants: transaction.open_table(TENANT_TOTALS)?,
            totals: Totals::read(&all)?,
            all,
        })
    }

    fn add(&mut self, tenant: &str, letter: &NewLetter) -> Result<(), redb::Error> {
        let bytes = letter.encode();
        let id = self.totals.next_id;
        self.letters.insert((tenant, id), bytes.as_slice())?;
        self.totals.next_id += 1;
        self.totals.count += 1;
        self.totals.bytes += bytes.len() as u64;
        self.change(tenant, |of| {
            (of.count, of.bytes) = (of.count + 1, of.bytes + bytes.len() as u64)
        })
        .map(drop)
    }

    fn remove(&mut self, tenant: &str, id: u64) -> Result<(), redb::Error> {
        let Some(bytes) = self.letters.remove((tenant, id))?.map(|old| old.value().len() as u64)
        else {
            return Ok(());
        };
        self.totals.count -= 1;
        self.totals.bytes -= bytes;
        self.change(tenant, |of| (of.count, of.bytes) = (of.count - 1, of.bytes - bytes)).map(drop)
    }

    /// Deletes letters of the tenant that uses the most, so that one tenant's bad events cannot
    /// push out another tenant's letters.
    fn make_room(
        &mut self,
        is_over: impl Fn(&Totals) -> bool,
        size: impl Fn(&TenantLetters) -> u64,
    ) -> Result<(), redb::Error> {
        if !is_over(&self.totals) {
            return Ok(());
        }
        let mut by_size = BTreeSet::new();
        for entry in self.of_tenants.iter()? {
            let (tenant, of) = entry?;
            by_size.insert((size(&of.value().into()), tenant.value().to_owned()));
        }
        while is_over(&self.totals) {
            let Some((_, tenant)) = by_size.pop_last() else { break };
            if let Some(left) = self.drop_oldest(&tenant)? {
                by_size.insert((size(&left), tenant));
            }
        }
        Ok(())
    }

    /// Deletes the tenant's oldest letter and returns its remaining totals, or `None` if it had no
    /// letter.
    fn drop_oldest(&mut self, tenant: &str) -> Result<Option<TenantLetters>, redb::Error> {
        let oldest = self
            .letters
            .range((tenant, 0)..=(tenant, u64::MAX))?
            .next()
            .transpose()?
            .map(|(key, _)| key.value().1);
        let Some(id) = oldest else { return Ok(None) };
        self.remove(tenant, id)?;
        self.totals.dropped += 1;
        self.change(tenant, |of| of.dropped += 1).map(Some)
    }

    fn change(
        &mut self,
        tenant: &str,
        change: impl FnOnce(&mut TenantLetters),
    ) -> Result<TenantLetters, redb::Error> {
        let mut of = self
            .of_tenants
            .get(tenant)?
            .map(|value| TenantLetters::from(value.value()))
            .unwrap_or_default();
        change(&mut of);
        self.of_tenants.insert(tenant, (of.count, of.bytes, of.dropped))?;
        Ok(of)
    }

    fn finish(mut self) -> Result<Totals, redb::Error> {
        let Totals { count, bytes, dropped, next_id } = self.totals;
        for (name, value) in
            [("count", count), ("bytes", bytes), ("dropped", dropped), ("next_id", next_id)]
        {
            self.all.insert(name, value)?;
        }
        Ok(self.totals)
    }
}

impl Totals {
    fn read(table: &impl ReadableTable<&'static str, u64>) -> Result<Self, redb::Error> {
        let get = |name: &'static str| -> Result<u64, redb::Error> {
            Ok(table.get(name)?.map_or(0, |v| v.value()))
        };
        Ok(Self {
            count: get("count")?,
            bytes: get("bytes")?,
            dropped: get("dropped")?,
            next_id: get("next_id")?,
        })
    }
}

fn failed(path: &Path, error: redb::Error) -> StorageError {
    let error = match error {
        redb::Error::Io(e) => e,
        other => std::io::Error::other(other),
    };
    StorageError::io("using the dead-letter store", path, error)
}
