//! The tables and views in ClickHouse: numbered SQL files that anybody can read and run, and their
//! adaptation to a ClickHouse cluster.

use tallymesh_protocol::time::Grain;

use crate::events::EVENTS;

/// The database name that is used in the SQL files.
const NAMED: &str = "analytics";
const ENGINE: &str = "ENGINE = ReplacingMergeTree(";
const REPLICATED_ENGINE: &str = "ENGINE = ReplicatedReplacingMergeTree(";
/// `{uuid}`, `{shard}` and `{replica}` are macros of ClickHouse.
const KEEPER_ARGUMENTS: &str = "'/clickhouse/tables/{uuid}/{shard}', '{replica}', ";
/// Suffix of the table that reads all shards of a cluster.
pub(crate) const ALL_SHARDS: &str = "_all";

/// A schema migration. Its statements are idempotent.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    pub number: u32,
    pub file: &'static str,
    /// Whether rollups can be written without it.
    pub is_optional: bool,
    sql: &'static str,
}

/// The migrations in order. A server runs each of them once, so any schema change needs a new
/// migration.
pub const MIGRATIONS: [Migration; 6] = [
    Migration {
        number: 1,
        file: "0001_rollups.sql",
        is_optional: false,
        sql: include_str!("../../../ops/clickhouse/0001_rollups.sql"),
    },
    Migration {
        number: 2,
        file: "0002_views.sql",
        is_optional: true,
        sql: include_str!("../../../ops/clickhouse/0002_views.sql"),
    },
    Migration {
        number: 3,
        file: "0003_writes.sql",
        is_optional: false,
        sql: include_str!("../../../ops/clickhouse/0003_writes.sql"),
    },
    Migration {
        number: 4,
        file: "0004_states.sql",
        is_optional: true,
        sql: include_str!("../../../ops/clickhouse/0004_states.sql"),
    },
    Migration {
        number: 5,
        file: "0005_events.sql",
        is_optional: true,
        sql: include_str!("../../../ops/clickhouse/0005_events.sql"),
    },
    Migration {
        number: 6,
        file: "0006_event_checkpoints.sql",
        is_optional: true,
        sql: include_str!("../../../ops/clickhouse/0006_event_checkpoints.sql"),
    },
];

/// Where the tables are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    pub database: String,
    /// Name of a ClickHouse cluster, as in `system.clusters`.
    pub cluster: Option<String>,
}

impl Place {
    /// The table with all rollups of a grain. In a cluster, that is the one that reads all shards.
    pub fn read_from(&self, grain: Grain) -> String {
        let all = if self.cluster.is_some() { ALL_SHARDS } else { "" };
        format!("{}.{}{all}", self.database, ROLLUPS[grain as usize])
    }

    /// Returns the `ON CLUSTER` clause, or an empty string if there is no cluster.
    pub(crate) fn on_cluster(&self) -> String {
        self.cluster.as_ref().map(|cluster| format!(" ON CLUSTER '{cluster}'")).unwrap_or_default()
    }

    /// Adapts a statement for a cluster to a database with the engine `Replicated`, which chooses
    /// servers and paths itself.
    pub(crate) fn in_replicated_database(&self, statement: &str) -> String {
        statement.replace(&self.on_cluster(), "").replace(KEEPER_ARGUMENTS, "")
    }
}

/// Whether a name can stand for a cluster between quotes. Kubernetes operators like hyphens.
pub fn is_cluster_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
}

/// Whether a name needs no quotes in SQL.
pub fn is_plain_name(name: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    !name.is_empty()
        && name.len() <= 64
        && name.chars().all(is_word)
        && !name.starts_with(|c: char| c.is_ascii_digit())
}

impl Migration {
    /// The statements, to be run one after the other.
    pub fn statements(&self, place: &Place) -> Vec<String> {
        let sql: String = self
            .sql
            .lines()
            .filter(|line| !line.starts_with("--"))
            .flat_map(|line| [line, "\n"])
            .collect();
        let sql = sql.replace(NAMED, &place.database);
        let statements = sql.split(";\n").map(str::trim).filter(|statement| !statement.is_empty());
        match &place.cluster {
            None => statements.map(str::to_owned).collect(),
            Some(cluster) => statements
                .flat_map(|statement| on_cluster(statement, &place.database, cluster))
                .collect(),
        }
    }

    /// The statements, and one more that records the migration as done.
    pub fn script(&self, place: &Place) -> Vec<String> {
        let done = format!(
            "INSERT INTO {}.tallymesh_schema (number, time) VALUES ({}, now())",
            place.database, self.number
        );
        self.statements(place).into_iter().chain([done]).collect()
    }

    /// Names of the tables and views that this migration creates or changes.
    pub fn makes(&self, place: &Place) -> Vec<String> {
        let within = format!("{}.", place.database);
        let name = |statement: &String| {
            statement
                .split_whitespace()
                .find_map(|word| word.strip_prefix(&within))
                .map(str::to_owned)
        };
        self.statements(place).iter().filter_map(name).collect()
    }
}

/// Adapts a statement to a cluster: it runs on all servers, with replicated tables. Each table of
/// rollups or events gets a second table that reads all shards, for use in views. Nothing is
/// written through the second table, because it acknowledges inserts before the rows have arrived.
fn on_cluster(statement: &str, database: &str, cluster: &str) -> Vec<String> {
    // The command and a name, then `(` on a line of its own, `AS …`, `ADD …` or nothing.
    let head = statement
        .split_inclusive([' ', '\n'])
        .take_while(|word| !["AS", "ADD"].contains(&word.trim()) && !word.starts_with('('))
        .collect::<String>();
    let (name, rest) = (head.trim_end(), &statement[head.len()..]);
    let rest = rest.replace(ENGINE, &[REPLICATED_ENGINE, KEEPER_ARGUMENTS].concat());
    let rest = WRITTEN.iter().fold(rest, |rest, table| {
        rest.replace(
            &format!("FROM {database}.{table} "),
            &format!("FROM {database}.{table}{ALL_SHARDS} "),
        )
    });
    let mut statements =
        vec![format!("{name} ON CLUSTER '{cluster}'\n{rest}").trim_end().to_owned()];
    // A view from the time of a single server would go on reading only its own shard.
    let view = format!("{database}.product_events");
    if name.ends_with(&view) {
        statements.insert(0, format!("DROP VIEW IF EXISTS {view} ON CLUSTER '{cluster}'"));
    }
    let written = WRITTEN
        .iter()
        .find(|table| name.ends_with(&format!("TABLE IF NOT EXISTS {database}.{table}")));
    statements.extend(written.map(|table| {
        format!(
            "CREATE TABLE IF NOT EXISTS {database}.{table}{ALL_SHARDS} ON CLUSTER '{cluster}' AS \
             {database}.{table}\nENGINE = Distributed('{cluster}', '{database}', '{table}')"
        )
    }));
    statements
}

/// The rollup tables by grain: minute, hour, day.
pub const ROLLUPS: [&str; 3] = ["rollups_1m", "rollups_1h", "rollups_1d"];
/// Tables that are spread over the shards of a ClickHouse cluster.
const WRITTEN: [&str; 4] = [ROLLUPS[0], ROLLUPS[1], ROLLUPS[2], EVENTS];

#[cfg(test)]
mod tests {
    use tallymesh_protocol::hash::text_hash;

    use super::*;

    fn all(cluster: Option<&str>) -> Vec<String> {
        let place = Place { database: "counts".to_owned(), cluster: cluster.map(str::to_owned) };
        MIGRATIONS.iter().flat_map(|migration| migration.statements(&place)).collect()
    }

    #[test]
    fn statements_name_only_the_configured_database() {
        let (statements, commands) = (all(None), ["CREATE ", "DROP VIEW ", "ALTER TABLE "]);
        assert_eq!(statements[0], "CREATE DATABASE IF NOT EXISTS counts");
        assert!(
            statements.iter().all(|s| commands.iter().any(|command| s.starts_with(command))
                && !s.contains("analytics")
                && !s.ends_with(';')),
            "{statements:#?}"
        );
        let place = Place { database: "counts".to_owned(), cluster: None };
        assert_eq!(MIGRATIONS[2].makes(&place), ["tallymesh_writes", "tallymesh_takeovers"]);
    }

    /// A server that has run a file does not run it again, so files must never change.
    #[test]
    fn migrations_never_change() {
        let place = Place { database: "analytics".to_owned(), cluster: None };
        let now =
            MIGRATIONS.map(|migration| text_hash(migration.statements(&place).concat().as_bytes()));
        assert_eq!(
            now,
            [
                0xda47722cca722fcd,
                0x7fc974ebdc3d346a,
                0xe39cd983ead54c55,
                0xb1e14c9a98ac66ce,
                0x1e4c83dd9a240ca9,
                0x4b73816c92caf784
            ],
            "make a new file instead; of a new one add the number here"
        );
    }

    #[test]
    fn a_cluster_gets_replicated_and_distributed_tables() {
        let statements = all(Some("main"));
        assert_eq!(statements[0], "CREATE DATABASE IF NOT EXISTS counts ON CLUSTER 'main'");
        assert!(
            statements
                .iter()
                .all(|s| s.lines().next().is_some_and(|line| line.contains(" ON CLUSTER 'main'"))),
            "{statements:#?}"
        );
        let find = |start: &str| {
            statements
                .iter()
                .find(|s| s.starts_with(start))
                .unwrap_or_else(|| panic!("{start}: {statements:#?}"))
        };
        assert!(find("CREATE TABLE IF NOT EXISTS counts.rollups_1h ON").contains(
            "ENGINE = ReplicatedReplacingMergeTree('/clickhouse/tables/{uuid}/{shard}', \
             '{replica}', version, gone)"
        ));
        assert_eq!(
            find("CREATE TABLE IF NOT EXISTS counts.rollups_1d_all"),
            "CREATE TABLE IF NOT EXISTS counts.rollups_1d_all ON CLUSTER 'main' AS \
             counts.rollups_1d\nENGINE = Distributed('main', 'counts', 'rollups_1d')"
        );
        find("ALTER TABLE counts.tallymesh_events ON CLUSTER 'main'\nADD COLUMN");
        assert!(
            find("CREATE OR REPLACE VIEW counts.metrics_daily")
                .contains("FROM counts.rollups_1d_all AS r FINAL")
        );
    }

    #[test]
    fn names_that_need_quoting_are_refused() {
        assert!(["analytics", "_a1"].into_iter().all(is_plain_name));
        assert_eq!(["2-shards", "", "a'b"].map(is_cluster_name), [true, false, false]);
        assert!(
            ["", "1a", "a-b", "a.b", "a`; DROP", "ä"].into_iter().all(|name| !is_plain_name(name))
        );
    }
}
