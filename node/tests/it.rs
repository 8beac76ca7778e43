//! Tests of a complete node, in this process and as a child process.

mod http {
    mod alerts;
    #[cfg(feature = "lake")]
    mod backups;
    mod clickhouse;
    #[cfg(feature = "kafka-consume")]
    mod consume;
    mod demo;
    pub(crate) mod harness;
    mod keys;
    mod lake;
    mod narrowed;
    mod openapi;
    mod process;
    mod tenants;
    mod terminal;

    mod admin {
        mod audit;
        mod dashboards;
        mod definitions;
        mod deletions;
        pub mod fleet;
        mod health;
        mod ops;
        pub mod replays;
        mod salvage;
        mod settings;
    }

    mod read {
        mod events;
        mod journeys;
        mod legacy;
        mod live;
        mod named;
        mod postgres;
        mod prometheus;
        pub mod sql;
        mod tail;

        mod query {
            mod cache;
            mod formats;
            mod questions;
            mod running;
            mod token;
            mod top;
            mod weights;
        }
    }

    mod server {
        mod browsers;
        mod clients;
        mod slow;
        mod tls;
    }

    mod write {
        mod back_pressure;
        mod bad_input;
        mod cardinality;
        mod dead_letters;
        mod history;
        mod hot;
        mod ingest;
        mod kafka;
        mod odd;
        mod outages;
        mod profiles;
        mod sampling;
        mod schemas;
        mod visitors;
    }
}

mod oracle {
    mod ask;
    mod bounds;
    mod calendar;
    mod check;
    mod clock;
    mod events;
    mod model;
    mod property;
    mod random;
    mod range;
    mod receipts;
    mod world;
}
