//! Client for a ClickHouse server over HTTP, and the interpretation of its errors.

mod check;
mod count;
mod delete;
mod erase;
mod layout;
mod migrate;
mod owner;
mod replicas;

use std::time::Duration;

use bytes::Bytes;
use clickhouse::{Client, Compression};
use serde::de::DeserializeOwned;

use crate::events::{EVENT_COLUMNS, EVENTS};
use crate::rows::COLUMNS;
use crate::schema::Place;
pub use check::{Hosts, OLDEST_VERSION};
pub use count::Scopes;
pub use erase::Erasure;
pub use migrate::Step;
pub use owner::{Checkpoints, Progress};
pub use replicas::Replicas;

/// Timeout for a query, or for inserting a batch of rows.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Limit for the size of an answer, in bytes.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// Number of bytes that are compressed and sent at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// Settings for every request. They override ClickHouse's defaults and the user's profile.
const SETTINGS: &[(&str, &str)] = &[
    // An insert is written before it is answered, even if it repeats one or spans many months.
    ("async_insert", "0"),
    ("insert_deduplicate", "0"),
    ("max_partitions_per_insert_block", "0"),
    // An answer is complete and current, or an error. Rows that it missed would never be deleted.
    ("apply_deleted_mask", "1"),
    ("distinct_overflow_mode", "throw"),
    ("distributed_group_by_no_merge", "0"),
    ("extremes", "0"),
    ("group_by_overflow_mode", "throw"),
    ("limit", "0"),
    ("offset", "0"),
    ("read_overflow_mode", "throw"),
    ("read_overflow_mode_leaf", "throw"),
    ("result_overflow_mode", "throw"),
    ("set_overflow_mode", "throw"),
    ("skip_unavailable_shards", "0"),
    ("sort_overflow_mode", "throw"),
    ("timeout_overflow_mode", "throw"),
    ("use_query_cache", "0"),
    // Up to 25.8, an error in the middle of an answer cannot be told from damaged data.
    ("wait_end_of_query", "1"),
    // A query may read a whole table.
    ("force_index_by_date", "0"),
    ("force_primary_key", "0"),
    // Columns and answers have the types that we expect.
    ("aggregate_functions_null_for_empty", "0"),
    ("data_type_default_nullable", "0"),
    ("output_format_json_quote_64bit_floats", "0"),
    ("output_format_json_quote_64bit_integers", "0"),
    ("prefer_column_name_to_alias", "0"),
];

/// Error codes that are temporary: too busy, timed out, not reachable, read-only, too many parts,
/// no quorum, Keeper.
const PASSING: [u32; 14] = [159, 202, 203, 209, 210, 241, 242, 252, 279, 285, 319, 425, 439, 999];

const TOO_MANY_BYTES: u32 = 307;
/// Error codes of a query that exceeds a limit of ClickHouse: rows, time, speed, memory, bytes.
const TOO_MUCH: [u32; 6] = [158, 159, 160, 241, TOO_MANY_BYTES, 396];

const NO_DATABASE: u32 = 81;
/// Error codes for a missing table or database.
const NOT_THERE: [u32; 2] = [60, NO_DATABASE];
/// Error code for a replica that Keeper already knows, usually from before it lost its disk.
const REPLICA_EXISTS: u32 = 253;
/// Error code for an unknown user or a wrong password.
const NO_LOGIN: u32 = 516;
/// Error codes for missing permissions.
const NO_RIGHT: [u32; 2] = [164, 497];

/// Why a request to ClickHouse failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    /// Whether the request may succeed later without anybody's intervention.
    pub passes: bool,
    /// ClickHouse's error code.
    pub code: Option<u32>,
    pub text: String,
}

impl Failure {
    /// A failure of ours that may go away by itself.
    pub fn passing(text: impl Into<String>) -> Self {
        Self { passes: true, code: None, text: text.into() }
    }

    /// A failure of ours that needs somebody's help.
    pub fn lasting(text: impl Into<String>) -> Self {
        Self { passes: false, code: None, text: text.into() }
    }

    /// Whether the schema should be checked, and missing parts created.
    pub fn is_unprepared(&self) -> bool {
        !self.passes || self.is_not_there()
    }

    fn is_not_there(&self) -> bool {
        self.code.is_some_and(|code| NOT_THERE.contains(&code))
    }

    /// Whether another replica may succeed.
    fn may_be_local(&self) -> bool {
        self.passes || matches!(self.code, Some(REPLICA_EXISTS | NO_LOGIN))
    }

    /// Whether the user lacks the required rights.
    pub fn lacks_right(&self) -> bool {
        self.code.is_some_and(|code| NO_RIGHT.contains(&code))
    }

    /// Whether the query exceeded a limit, so that a query over less data may succeed.
    pub fn is_too_much(&self) -> bool {
        self.code.is_some_and(|code| TOO_MUCH.contains(&code))
    }
}

impl From<clickhouse::error::Error> for Failure {
    fn from(error: clickhouse::error::Error) -> Self {
        use clickhouse::error::Error;
        match error {
            Error::BadResponse(text) => refusal(&text),
            Error::Unsupported(_) | Error::InvalidParams(_) => Self::lasting(error.to_string()),
            error => {
                // Include the cause, which is more informative than "client error (Connect)".
                let (code, mut text) = (None, error.to_string());
                let mut source = std::error::Error::source(&error);
                while let Some(cause) = source {
                    let cause_text = cause.to_string();
                    if !text.contains(&cause_text) {
                        text = format!("{text}: {cause_text}");
                    }
                    source = cause.source();
                }
                Self { passes: true, code, text }
            }
        }
    }
}

/// Parses `Code: 60. DB::Exception: Unknown table … (UNKNOWN_TABLE) (version 24.1.…)`.
fn refusal(text: &str) -> Failure {
    let code = text.split_once("Code: ").and_then(|(_, rest)| {
        rest.split(|c: char| !c.is_ascii_digit()).next()?.parse::<u32>().ok()
    });
    let said = text.lines().next().unwrap_or_default();
    let said = said.split_once("DB::Exception: ").map_or(said, |(_, said)| said);
    let said =
        said.split(" (version ").next().unwrap_or(said).chars().take(500).collect::<String>();
    match code {
        // A proxy in front of ClickHouse answers without a code.
        None => {
            Failure { passes: true, code, text: format!("the answer was not ClickHouse's: {said}") }
        }
        // Missing tables can be created, so this error is temporary too.
        Some(number) => {
            let passes = PASSING.contains(&number) || NOT_THERE.contains(&number);
            Failure { passes, code, text: format!("{said} (code {number})") }
        }
    }
}

/// Address and credentials of a server.
#[derive(Clone, PartialEq, Eq)]
pub struct Target {
    /// `http://host:8123`, `https://host:8443`.
    pub url: String,
    pub place: Place,
    pub user: String,
    pub password: String,
}

impl std::fmt::Debug for Target {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {} as {}", self.place.database, self.url, self.user)
    }
}

/// Handle of a server. It is cheap to clone, and the clones share connections.
#[derive(Clone)]
pub struct Server {
    client: Client,
    place: Place,
    timeout: Duration,
}

impl Server {
    pub fn new(target: &Target) -> Self {
        let client = Client::default()
            .with_url(&target.url)
            .with_user(&target.user)
            .with_compression(Compression::Lz4);
        let client = if target.password.is_empty() {
            client
        } else {
            client.with_password(&target.password)
        };
        let client = SETTINGS
            .iter()
            .fold(client, |client, (name, value)| client.with_setting(*name, *value));
        Self {
            client: client.with_product_info("tallymesh", env!("CARGO_PKG_VERSION")),
            place: target.place.clone(),
            timeout: ANSWER_TIMEOUT,
        }
    }

    pub fn place(&self) -> &Place {
        &self.place
    }

    /// Runs a query and returns its rows as tuples.
    ///
    /// # Errors
    /// Errors of ClickHouse, and columns that do not match type `T`.
    pub async fn ask<T: DeserializeOwned>(&self, sql: &str) -> Result<Vec<T>, Failure> {
        let answer = async {
            let mut cursor = self.client.query_raw(sql).fetch_bytes("JSONCompactEachRow")?;
            let mut bytes = Vec::new();
            while let Some(chunk) = cursor.next().await? {
                bytes.extend_from_slice(&chunk);
                if bytes.len() > ANSWER_BYTES_MAX {
                    let text = format!("an answer of more than {ANSWER_BYTES_MAX} bytes");
                    return Err(Failure { passes: false, code: Some(TOO_MANY_BYTES), text });
                }
            }
            Ok(bytes)
        };
        let bytes = within(self.timeout, answer).await?;
        let rows = serde_json::Deserializer::from_slice(&bytes)
            .into_iter::<T>()
            .collect::<Result<Vec<T>, _>>();
        rows.map_err(|e| {
            Failure::lasting(format!("ClickHouse answered what was not asked for: {e}"))
        })
    }

    /// Runs a statement without a result.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn run(&self, sql: &str) -> Result<(), Failure> {
        within(self.timeout, async { Ok(self.client.query_raw(sql).execute().await?) }).await
    }

    /// Inserts rows of [`crate::rows`] or [`crate::events`] into their table. After `Ok` ClickHouse
    /// has all of them; after an error it may have some, all or none.
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn insert(&self, table: &str, rows: Bytes) -> Result<(), Failure> {
        let columns = if table == EVENTS { EVENT_COLUMNS } else { COLUMNS };
        let sql =
            format!("INSERT INTO {}.{table} ({columns}) FORMAT RowBinary", self.place.database);
        within(self.timeout, async {
            let mut insert = self.client.insert_formatted_with(sql);
            let mut rest = rows;
            while !rest.is_empty() {
                insert.send(rest.split_to(rest.len().min(CHUNK_BYTES))).await?;
            }
            Ok(insert.end().await?)
        })
        .await
    }
}

/// Escapes a text for use between quotes.
pub(crate) fn quoted(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\'', "\\'")
}

async fn within<T>(
    timeout: Duration,
    answer: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let slow = || Failure {
        passes: true,
        code: None,
        text: format!("no answer within {} s", timeout.as_secs()),
    };
    tokio::time::timeout(timeout, answer).await.unwrap_or_else(|_| Err(slow()))
}
