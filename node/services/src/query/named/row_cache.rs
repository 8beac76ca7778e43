//! Caches answers of named queries. Concurrent requests for the same answer share one evaluation.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderValue;
use bytes::Bytes;
use futures::future::BoxFuture;
use moka::Expiry;
use moka::future::Cache;
use serde_json::Value;
use tallymesh_protocol::error::Problem;
pub use tallymesh_protocol::sql::Format;
use tallymesh_protocol::sql::TimeType;
use tallymesh_protocol::tenant::Tenant;

use crate::documents::replays::Stamp;
use crate::request::caller::Caller;

/// Maximum size of the cache, in bytes.
const CACHE_BYTES_MAX: u64 = 64 << 20;

/// A statement with values for its parameters.
#[derive(Clone, Debug)]
pub struct Statement {
    pub sql: Arc<str>,
    pub parameters: BTreeMap<String, Value>,
    /// The types of parameters that JSON lacks. They follow from `sql`.
    pub types: BTreeMap<String, TimeType>,
    pub format: Format,
}

/// Rows in the format of the response.
#[derive(Clone, Debug)]
pub struct EncodedRows {
    pub media_type: HeaderValue,
    /// The receipt, if the body cannot contain it.
    pub receipt: Option<HeaderValue>,
    pub body: Bytes,
}

/// Executes SQL.
pub trait Engine: Send + Sync {
    /// Executes a statement, and returns its encoded rows.
    ///
    /// # Errors
    /// The statement is invalid, or cannot be executed now.
    fn answer<'a>(
        &'a self,
        caller: &'a Caller,
        statement: Statement,
    ) -> BoxFuture<'a, Result<EncodedRows, Problem>>;
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    tenant: Tenant,
    /// The key has the SQL text instead of the query's name, so that a changed query is executed
    /// again.
    sql: Arc<str>,
    /// Format and parameters, as JSON.
    values: String,
    /// Part of the key, so that deleted events and people are not returned from the cache.
    deletions: Stamp,
}

#[derive(Clone)]
struct CachedRows {
    answered: EncodedRows,
    /// Monotonic time of the request.
    requested_at: Duration,
    ttl: Duration,
}

struct PerEntryTtl;

impl Expiry<Key, CachedRows> for PerEntryTtl {
    fn expire_after_create(&self, _: &Key, cached: &CachedRows, _: Instant) -> Option<Duration> {
        Some(cached.ttl)
    }
}

pub struct RowCache(Cache<Key, CachedRows>);

impl Default for RowCache {
    fn default() -> Self {
        let bytes = |key: &Key, cached: &CachedRows| {
            let bytes = key.sql.len() + key.values.len() + cached.answered.body.len();
            u32::try_from(bytes).unwrap_or(u32::MAX)
        };
        Self(
            Cache::builder()
                .max_capacity(CACHE_BYTES_MAX)
                .weigher(bytes)
                .expire_after(PerEntryTtl)
                .build(),
        )
    }
}

impl RowCache {
    /// The answer, and for how much longer it may be cached. `now` is monotonic.
    ///
    /// # Errors
    /// As [`Engine::answer`]. Errors are not cached.
    pub async fn get(
        &self,
        engine: &dyn Engine,
        caller: &Caller,
        statement: Statement,
        ttl: Duration,
        now: Duration,
        deletions: Stamp,
    ) -> Result<(EncodedRows, Duration), Problem> {
        if ttl.is_zero() {
            return Ok((engine.answer(caller, statement).await?, Duration::ZERO));
        }
        let values =
            serde_json::to_string(&(statement.format, &statement.parameters)).unwrap_or_default();
        let key =
            Key { tenant: caller.tenant.clone(), sql: statement.sql.clone(), values, deletions };
        let evaluate = async {
            let answered = engine.answer(caller, statement).await?;
            Ok::<_, Problem>(CachedRows { answered, requested_at: now, ttl })
        };
        let cached =
            self.0.try_get_with(key, evaluate).await.map_err(|problem| Problem::clone(&problem))?;
        let left = cached.ttl.saturating_sub(now.saturating_sub(cached.requested_at));
        Ok((cached.answered, left))
    }
}
