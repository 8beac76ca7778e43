//! Lists the files that a shard has in the store.

use futures::TryStreamExt;
use tallymesh_protocol::hash::ShardId;

use super::{LISTED_MAX, Lake, LakeError};

impl Lake {
    /// Names of up to [`LISTED_MAX`] of a shard's files in the store, current or not.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn list(&self, shard: ShardId) -> Result<Vec<String>, LakeError> {
        self.list_where(shard, &|_| true, LISTED_MAX).await
    }

    /// Names of up to `names_max` of a shard's files. Those that are not wanted do not count, so
    /// however many of them there are, they hide no others.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn list_where(
        &self,
        shard: ShardId,
        is_wanted: &(dyn Fn(&str) -> bool + Sync),
        names_max: usize,
    ) -> Result<Vec<String>, LakeError> {
        let (mut names, own) = (Vec::new(), format!("{}-", shard.0));
        let mut listing = std::pin::pin!(self.store.list(Some(&self.prefix)));
        while names.len() < names_max {
            let Some(object) = self.call(listing.try_next()).await? else { break };
            let is_own = |name: &str| name.starts_with(&own) && name.ends_with(".parquet");
            if object.location.filename().is_some_and(is_own)
                && let Some(name) = object.location.as_ref().strip_prefix(self.prefix.as_ref())
                && is_wanted(name.trim_start_matches('/'))
            {
                names.push(name.trim_start_matches('/').to_owned());
            }
        }
        Ok(names)
    }
}
