//! What a listing of the store has found, and what the names of history files say.

use std::collections::BTreeMap;

use tallymesh_protocol::hash::ShardId;

/// The history files that were found in the store.
#[derive(Debug, Default)]
pub struct Listing {
    pub names: BTreeMap<ShardId, Vec<String>>,
    /// The folders of tables that may have more files, and why they could not be listed.
    pub unlisted: BTreeMap<String, String>,
    /// Why only the folders of known tables were listed, if so.
    pub by_table_because: Option<String>,
}

impl Listing {
    /// Why the listing may lack a file even if the store has it.
    pub fn doubt_about(&self, name: &str) -> Option<&String> {
        self.unlisted.get(table_of(name)?)
    }
}

/// The folder of the table that a history file belongs to.
pub fn table_of(name: &str) -> Option<&str> {
    name.split_once("/data/").map(|(table, _)| table)
}

/// The shard that wrote a file, if that is a history file.
pub fn shard_of(file_name: &str) -> Option<ShardId> {
    let (number, _) = file_name.strip_suffix(".parquet")?.split_once('-')?;
    // What is listed may be deleted, and `01` is no name that a shard gives.
    number.parse().ok().filter(|shard: &u16| shard.to_string() == number).map(ShardId)
}
