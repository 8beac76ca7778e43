//! Checks whether a ClickHouse server can be used for the export.

use std::collections::BTreeMap;

use super::{Failure, SETTINGS, Server};
use crate::schema::{is_cluster_name, is_plain_name};

/// The first version that can merge our quantile sketches.
pub const OLDEST_VERSION: (u32, u32) = (24, 1);

/// The hosts of each shard of a cluster, in order.
pub type Hosts = Vec<Vec<String>>;

impl Server {
    /// Checks whether this server is suitable, and explains what is missing. Returns the hosts of
    /// the configured cluster, if there is one.
    ///
    /// # Errors
    /// Errors of ClickHouse. [`Failure::passes`] is false if the server is too old, does not allow
    /// changing settings, or does not know the cluster.
    pub async fn check(&self) -> Result<Hosts, Failure> {
        if !is_plain_name(&self.place.database) {
            return Err(Failure::lasting(format!(
                "the database `{}` has a name that needs quotes; choose letters, digits and _",
                self.place.database
            )));
        }
        let version: Vec<(String,)> = self.ask("SELECT version()").await?;
        check_version(version.first().map_or("", |(version,)| version))?;
        let names: Vec<String> = SETTINGS.iter().map(|(name, _)| format!("'{name}'")).collect();
        let settings: Vec<(String, String)> = self
            .ask(&format!(
                "SELECT name, value FROM system.settings WHERE name IN ({})",
                names.join(", ")
            ))
            .await?;
        for (name, value) in SETTINGS {
            if let Some((_, found)) =
                settings.iter().find(|(found, held)| found == name && held != value)
            {
                return Err(Failure::lasting(format!(
                    "the user's profile fixes the setting {name} at {found}; set it to {value}"
                )));
            }
        }
        match &self.place.cluster {
            Some(cluster) => self.hosts(cluster).await,
            None => Ok(Hosts::new()),
        }
    }

    pub(super) async fn hosts(&self, cluster: &str) -> Result<Hosts, Failure> {
        if !is_cluster_name(cluster) {
            return Err(Failure::lasting(format!("`{cluster}` is not the name of a cluster")));
        }
        let sql = format!(
            "SELECT shard_num, host_name FROM system.clusters WHERE cluster = '{cluster}' ORDER \
             BY shard_num, replica_num"
        );
        let mut shards: BTreeMap<u64, Vec<String>> = BTreeMap::new();
        for (shard, host) in self.ask::<(u64, String)>(&sql).await? {
            shards.entry(shard).or_default().push(host);
        }
        if shards.is_empty() {
            return Err(Failure::lasting(format!(
                "ClickHouse knows no cluster `{cluster}`; `SELECT DISTINCT cluster FROM \
                 system.clusters` lists them"
            )));
        }
        Ok(shards.into_values().collect())
    }
}

fn check_version(version: &str) -> Result<(), Failure> {
    let mut numbers = version.split('.').map(|part| part.parse::<u32>().unwrap_or(0));
    let (major, minor) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if (major, minor) < OLDEST_VERSION {
        let (needed, point) = OLDEST_VERSION;
        return Err(Failure::lasting(format!(
            "ClickHouse {version} is too old: {needed}.{point} is the first that merges quantiles"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_that_cannot_merge_quantiles_are_refused_with_their_version() {
        for version in ["24.1.8.22", "24.3.5.47.altinitystable", "26.11.1.1"] {
            assert_eq!(check_version(version), Ok(()), "{version}");
        }
        for version in ["23.12.6.19", "18.16.1", "", "head"] {
            let refused = check_version(version).expect_err("too old, or no version");
            assert!(
                !refused.passes
                    && refused.text.contains(&format!("ClickHouse {version} is too old: 24.1")),
                "{refused}"
            );
        }
    }
}
