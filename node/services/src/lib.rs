//! Services that a node runs beside its shards: ingest, queries, history in files, exports, audits,
//! backups and alerts. [`App`] holds them all. `node/api` calls them on behalf of clients;
//! [`background`] starts and stops their actors.

pub mod alerts;
mod app;
pub mod audit;
pub mod background;
pub mod backup;
pub mod clickhouse;
pub mod documents;
pub mod ingest;
pub mod lake;
pub mod node;
pub mod panel_metrics;
pub mod query;
pub mod replay;
pub mod request;

use tallymesh_config::{self as config, limits};

pub use app::{App, AppState};

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    fn methods(source: &str) -> BTreeSet<&str> {
        let public = source.lines().filter_map(|line| line.strip_prefix("    pub "));
        public.filter_map(|line| line.split_once("fn ")?.1.split(['(', '<']).next()).collect()
    }

    /// Only `make demo` compiles the stand-ins, and a second build would take minutes.
    #[test]
    fn builds_without_a_store_have_stand_ins_for_all_its_methods() {
        for (real, stand_in) in [
            (include_str!("lake/store/client.rs"), include_str!("lake/store/without_client.rs")),
            (include_str!("backup/place.rs"), include_str!("backup/without_place.rs")),
        ] {
            assert!(methods(real).contains("open"));
            assert_eq!(methods(real), methods(stand_in));
        }
    }
}
