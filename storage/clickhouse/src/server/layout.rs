//! Checks how the tables are laid out over the servers of a ClickHouse cluster.
//!
//! Replicas find each other by the UUID of their table. A migration that ran again for a new
//! replica would choose another UUID, and that replica would silently keep data of its own. So new
//! servers get the definitions of the others, along with any changes made since, such as a TTL.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::owner::OWNER;
use super::{Failure, Server};
use crate::schema::{MIGRATIONS, Place};

/// Users may have tables of their own in place of these views.
const RECIPE_VIEWS: &str = "'dashboard_daily_metrics', 'product_events'";

/// A table or view across the cluster.
#[derive(Clone, Debug, Deserialize)]
struct Table {
    name: String,
    /// Number of servers that have it.
    servers: usize,
    /// Number of those that store rows without replication.
    unreplicated: usize,
    /// The UUIDs that its paths in Keeper depend on.
    uuids: Vec<String>,
    /// Its `CREATE` statement.
    definition: String,
}

struct Layout {
    shards: usize,
    servers: usize,
    tables: Vec<Table>,
    /// Number of different paths in Keeper, by table.
    paths: BTreeMap<String, usize>,
}

impl Server {
    /// Returns the statements that give every server the tables and views that some have. All
    /// servers must answer, because a silent one may be the only one that has a table.
    pub(super) async fn missing_on_servers(&self) -> Result<Vec<String>, Failure> {
        let Some(cluster) = &self.place.cluster else { return Ok(Vec::new()) };
        let layout = self.layout(cluster).await.map_err(|failure| Failure {
            text: format!("cannot list the tables on all servers of `{cluster}`: {failure}"),
            ..failure
        })?;
        layout.statements(&self.place).map_err(Failure::lasting)
    }

    /// Checks that new tables would join the replicas of their own shard.
    pub(super) async fn check_macros(&self, cluster: &str) -> Result<(), Failure> {
        let sql = format!(
            "SELECT DISTINCT shard_num, getMacro('shard') FROM clusterAllReplicas('{cluster}', \
             system.clusters) WHERE cluster = '{cluster}' AND is_local ORDER BY shard_num"
        );
        let all: Vec<(u32, String)> = self.ask(&sql).await?;
        if all.iter().all(|a| all.iter().all(|b| (a.0 == b.0) == (a.1 == b.1))) {
            return Ok(());
        }
        let found =
            Vec::from_iter(all.iter().map(|(shard, of)| format!("shard {shard} has `{of}`")));
        Err(Failure::lasting(format!(
            "each shard of `{cluster}` needs one {{shard}} macro of its own, but {}",
            found.join(", ")
        )))
    }

    /// Lists the Tallymesh shards whose rollups this server stores, with one time from each month
    /// (UTC milliseconds).
    ///
    /// # Errors
    /// Errors of ClickHouse.
    pub async fn stored_months(&self) -> Result<Vec<(u16, i64)>, Failure> {
        let sql = format!(
            "SELECT shard, toInt64(min(time)) * 1000 FROM {}.rollups_1d GROUP BY shard, toYYYYMM(time)",
            self.place.database
        );
        match self.ask(&sql).await {
            Err(failure) if failure.is_not_there() => Ok(Vec::new()),
            months => months,
        }
    }

    async fn layout(&self, cluster: &str) -> Result<Layout, Failure> {
        let (hosts, database) = (self.hosts(cluster).await?, &self.place.database);
        let everywhere = |table| {
            format!("clusterAllReplicas('{cluster}', system.{table}) WHERE database = '{database}'")
        };
        let tables = format!(
            "SELECT name, count(), countIf(engine = 'ReplacingMergeTree'), groupUniqArrayIf(uuid, \
             engine_full LIKE '%{{uuid}}%'), argMax(create_table_query, \
             metadata_modification_time) FROM {} AND (engine = 'View' OR name NOT IN \
             ({RECIPE_VIEWS})) GROUP BY name",
            everywhere("tables")
        );
        let paths = format!(
            "SELECT table, uniqExact(zookeeper_path) FROM {} GROUP BY table",
            everywhere("replicas")
        );
        Ok(Layout {
            shards: hosts.len(),
            servers: hosts.iter().map(Vec::len).sum(),
            tables: self.ask(&tables).await?,
            paths: self.ask(&paths).await?.into_iter().collect(),
        })
    }
}

impl Layout {
    fn statements(mut self, place: &Place) -> Result<Vec<String>, String> {
        // The list of migrations comes first, so that its rows do not queue behind years of data.
        let first = ["tallymesh_schema", OWNER].map(str::to_owned);
        let ours = first.into_iter().chain(MIGRATIONS.iter().flat_map(|step| step.makes(place)));
        let (database, mut statements) = (&place.database, Vec::new());
        for name in ours {
            let Some(table) = self.tables.extract_if(.., |table| table.name == name).next() else {
                continue;
            };
            let explain = |why| {
                format!("{database}.{name} {why}; see \"Clusters\" in ops/clickhouse/README.md")
            };
            self.check(&table).map_err(explain)?;
            if table.servers < self.servers {
                let by_hand = || explain("has to be created by hand on the servers that lack it");
                statements.push(table.copy(place).ok_or_else(by_hand)?);
            }
        }
        if !statements.is_empty() {
            let create = format!("CREATE DATABASE IF NOT EXISTS {database}{}", place.on_cluster());
            statements.insert(0, create);
        }
        Ok(statements)
    }

    /// Checks that the table has one set of rows per shard.
    fn check(&self, table: &Table) -> Result<(), &'static str> {
        let sets = table.unreplicated + self.paths.get(&table.name).unwrap_or(&0);
        if table.unreplicated > 0 && self.servers > self.shards {
            Err("is not replicated, but the cluster has replicas")
        } else if sets > self.shards {
            Err("has replicas that do not share their rows: their paths in Keeper differ")
        } else if table.servers == self.servers && (1..self.shards).contains(&sets) {
            Err("would count rows twice: different shards have the same {shard} macro")
        } else {
            Ok(())
        }
    }
}

impl Table {
    /// Returns the statement that creates this table where it is missing. `None` if it is unclear
    /// which replicas the new table would join.
    fn copy(&self, place: &Place) -> Option<String> {
        let (head, body) = self.definition.split_once(" (")?;
        let has_macros = body.contains("{shard}") && body.contains("{replica}");
        if self.uuids.len() > 1 || (body.contains("ENGINE = Replicated") && !has_macros) {
            return None;
        }
        let kind = if head.starts_with("CREATE VIEW") { "VIEW" } else { "TABLE" };
        let uuid = String::from_iter(self.uuids.iter().map(|uuid| format!(" UUID '{uuid}'")));
        let (database, name, on_cluster) = (&place.database, &self.name, place.on_cluster());
        Some(format!("CREATE {kind} IF NOT EXISTS {database}.{name}{uuid}{on_cluster}\n({body}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BODY: &str = "(n UInt8) ENGINE = ReplicatedMergeTree('/{uuid}/{shard}', '{replica}')";

    fn events(servers: usize) -> Table {
        let (name, uuids) = ("events".to_owned(), vec!["u1".to_owned()]);
        let definition = format!("CREATE TABLE db.events {BODY}");
        Table { name, servers, unreplicated: 0, uuids, definition }
    }

    fn on_two_by_two(table: Table, paths: usize) -> Result<Vec<String>, String> {
        let paths = [(table.name.clone(), paths)].into();
        let place = Place { database: "db".to_owned(), cluster: Some("c".to_owned()) };
        Layout { shards: 2, servers: 4, tables: vec![table], paths }.statements(&place)
    }

    #[test]
    fn new_servers_get_our_tables_with_the_same_uuid() {
        let statements = vec![
            "CREATE DATABASE IF NOT EXISTS db ON CLUSTER 'c'".to_owned(),
            format!("CREATE TABLE IF NOT EXISTS db.events UUID 'u1' ON CLUSTER 'c'\n{BODY}"),
        ];
        assert_eq!(on_two_by_two(events(2), 1), Ok(statements));
        assert_eq!(on_two_by_two(events(4), 2), Ok(Vec::new()));
        assert_eq!(on_two_by_two(Table { name: "theirs".to_owned(), ..events(1) }, 1), Ok(vec![]));
    }

    #[test]
    fn layouts_that_would_give_wrong_numbers_are_refused() {
        let definition = events(3).definition.replace("{shard}", "1");
        for (table, paths, why) in [
            (Table { unreplicated: 1, ..events(1) }, 0, "is not replicated"),
            (events(4), 3, "do not share their rows"),
            (events(4), 1, "count rows twice"),
            (Table { uuids: vec!["u1".to_owned(), "u2".to_owned()], ..events(3) }, 2, "by hand"),
            (Table { definition, ..events(3) }, 2, "by hand"),
        ] {
            assert!(on_two_by_two(table, paths).is_err_and(|text| text.contains(why)), "{why}");
        }
    }
}
