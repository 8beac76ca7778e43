//! Finds named queries: files in the configured directory, and queries saved through the API, which
//! all nodes share.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tallymesh_actors::ShardRouter;
use tallymesh_cluster::meta::documents::Document;
pub use tallymesh_cluster::meta::documents::QUERIES;
use tallymesh_protocol::error::{ErrorCode, Problem};
use tallymesh_protocol::tenant::Tenant;
use tallymesh_storage::disk::unless_missing;
use tokio::io::AsyncReadExt;
use utoipa::ToSchema;

use super::{Engine, RowCache, TEXT_BYTES_MAX};

/// Maximum length of a name, in bytes.
pub const NAME_BYTES_MAX: usize = 80;
/// Maximum number of files that are read from the directory.
const FILES_MAX: usize = 1_000;

/// SQL of a named query.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = NamedText)]
pub struct Saved {
    /// The SQL text. Leading comments can declare a title, parameters and other metadata.
    #[schema(example = "-- title: Events\nselect count(*) from events")]
    pub sql: String,
}

/// Where a query is stored.
pub enum Origin {
    /// The query is a file in the directory, and cannot be changed through the API.
    File,
    Document(Arc<Document>),
}

pub struct StoredQuery {
    pub name: String,
    pub sql: Arc<str>,
    pub origin: Origin,
}

/// The text that a file had when it was last read. It is used while the file cannot be read.
struct Loaded {
    sql: Arc<str>,
    has_warned: bool,
}

pub struct QueryLibrary {
    /// `None` if no directory is configured.
    dir: Option<PathBuf>,
    loaded: Mutex<BTreeMap<String, Loaded>>,
    router: ShardRouter,
    pub answers: RowCache,
    /// Set by tests. Otherwise the node's own SQL engine is used.
    pub engine: OnceLock<Arc<dyn Engine>>,
}

/// Whether a name is valid. It becomes part of a URL and the name of a file.
pub fn is_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-')
}

impl QueryLibrary {
    pub fn new(dir: &str, router: ShardRouter) -> Self {
        let dir = Some(dir).filter(|dir| !dir.is_empty()).map(PathBuf::from);
        Self {
            dir,
            loaded: Mutex::default(),
            router,
            answers: RowCache::default(),
            engine: OnceLock::new(),
        }
    }

    /// Finds a query. Files take precedence over saved queries, and are read each time, so that
    /// changes apply at once.
    ///
    /// # Errors
    /// There may be a file of that name, but it has never been read and cannot be now.
    pub async fn find(&self, tenant: &Tenant, name: &str) -> Result<Option<StoredQuery>, Problem> {
        if !is_name(name) {
            return Ok(None);
        }
        let file = self.file(name).await.map_err(|error| {
            let detail = format!("cannot read {name}.sql in `query.named_dir`: {error}");
            Problem::new(ErrorCode::StorageFailed, detail)
        })?;
        if let Some(sql) = file {
            return Ok(Some(StoredQuery { name: name.to_owned(), sql, origin: Origin::File }));
        }
        let document =
            self.router.agreed().state().documents.get(tenant.as_str(), QUERIES, name).cloned();
        Ok(document.map(|document| saved(name, document)))
    }

    /// All queries, sorted by name. A file that could never be read is logged and left out.
    pub async fn all(&self, tenant: &Tenant) -> Vec<StoredQuery> {
        let mut all = Vec::new();
        for name in self.file_names().await {
            match self.file(&name).await {
                Ok(Some(sql)) => all.push(StoredQuery { name, sql, origin: Origin::File }),
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, query = %name, "cannot read a named query"),
            }
        }
        let agreed = self.router.agreed();
        for (name, document) in agreed.state().documents.of(tenant.as_str(), QUERIES) {
            if all.iter().all(|found| found.name != name) {
                all.push(saved(name, document.clone()));
            }
        }
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all
    }

    async fn file(&self, name: &str) -> io::Result<Option<Arc<str>>> {
        let Some(dir) = &self.dir else { return Ok(None) };
        let read = unless_missing(read_text(&dir.join(format!("{name}.sql"))).await);
        let mut loaded = self.loaded.lock();
        match read {
            Ok(Some(sql)) => {
                loaded.insert(name.to_owned(), Loaded { sql: sql.clone(), has_warned: false });
                Ok(Some(sql))
            }
            Ok(None) => {
                loaded.remove(name);
                Ok(None)
            }
            Err(error) => {
                let Some(last) = loaded.get_mut(name) else { return Err(error) };
                if !std::mem::replace(&mut last.has_warned, true) {
                    tracing::warn!(%error, query = name, "a named query keeps its last text");
                }
                Ok(Some(last.sql.clone()))
            }
        }
    }

    /// Names of the files that are listed now or were read before.
    async fn file_names(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<String> = self.loaded.lock().keys().cloned().collect();
        let Some(dir) = &self.dir else { return names };
        match names_in(dir).await {
            Ok(listed) => names.extend(listed),
            Err(error) => tracing::warn!(%error, "cannot list `query.named_dir`"),
        }
        names
    }
}

async fn read_text(path: &Path) -> io::Result<Arc<str>> {
    // This takes no descriptor, so saved queries are found even if the node has none left.
    if !tokio::fs::metadata(path).await?.is_file() {
        return Err(io::ErrorKind::NotFound.into());
    }
    let file = tokio::fs::File::open(path).await?;
    let mut bytes = Vec::new();
    // More than allowed, even without a byte order mark, so that a longer text is refused and not
    // truncated.
    file.take(TEXT_BYTES_MAX as u64 + 4).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes)).into())
}

async fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let mut entries = tokio::fs::read_dir(dir).await?;
    let mut names = Vec::new();
    while let Some(entry) = entries.next_entry().await?
        && names.len() < FILES_MAX
    {
        let name = entry.file_name().into_string().ok();
        names.extend(
            name.and_then(|name| name.strip_suffix(".sql").map(str::to_owned))
                .filter(|name| is_name(name)),
        );
    }
    Ok(names)
}

fn saved(name: &str, document: Arc<Document>) -> StoredQuery {
    StoredQuery {
        name: name.to_owned(),
        sql: text_of(&document.newest.body).into(),
        origin: Origin::Document(document),
    }
}

/// Extracts the SQL from a document. Other fields may come from a newer build, and are ignored.
pub fn text_of(body: &str) -> String {
    let body: Value = serde_json::from_str(body).unwrap_or_default();
    body["sql"].as_str().unwrap_or_default().to_owned()
}
