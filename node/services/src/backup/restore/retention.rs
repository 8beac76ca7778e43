//! Retention goes on while a backup ages, and a shard applies it with its first new entry. A longer
//! one therefore has to be in place before the restored shards are opened.

use std::collections::BTreeMap;

use tallymesh_cluster::meta::settings::{IntakeSettings, SettingsChange};
use tallymesh_cluster::meta::{MetaCommand, MetaState};
use tallymesh_protocol::retention::Times;
use tallymesh_protocol::shard_settings::ShardSettings;
use tallymesh_protocol::time::rfc3339;
use tallymesh_storage::shard::backup::Extent;

use crate::config::units::{Keep, Period};
use crate::config::{Config, Retention, RetentionException};

const NOT_KEPT: Keep = Keep::For(Period::ZERO);

/// Applies the requested `retention.*` settings, as if they had been changed at `at_ms`.
pub(super) fn lengthen(
    state: &mut MetaState,
    requested: &BTreeMap<String, String>,
    at_ms: i64,
) -> Result<(), String> {
    if requested.is_empty() {
        return Ok(());
    }
    let config = longer(&Retention::of_cluster(state), requested)?;
    let wanted = config.shard_settings();
    let shards = state.settings.clone().map(|known| {
        Times::of(&wanted).put_into(ShardSettings { journeys: wanted.journeys, ..known })
    });
    let retention = config.intake_settings().retention;
    let intake = Some(IntakeSettings { retention, ..state.intake.clone() });
    state.apply(MetaCommand::Set(SettingsChange { at_ms, shards, intake, ..Default::default() }))
}

/// A configuration with the requested retention, unless that would keep anything for less time.
fn longer(before: &Retention, requested: &BTreeMap<String, String>) -> Result<Config, String> {
    let known = Config { retention: before.clone(), ..Config::default() };
    let mut config = known.with_shared(requested).map_err(|e| e.to_string())?;
    keep_unnamed(&mut config.retention.metrics, &before.metrics);
    keep_unnamed(&mut config.retention.tenants, &before.tenants);
    // The merged exceptions have to be valid, too.
    let config = config.with_shared(&BTreeMap::new()).map_err(|e| e.to_string())?;
    let after = &config.retention;
    let switches = [("raw", before.raw, after.raw), ("journeys", before.journeys, after.journeys)];
    for (key, old, new) in switches {
        if old == NOT_KEPT && new != NOT_KEPT {
            return Err(format!(
                "retention.{key} is 0s in the backup, so there is nothing to keep: leave it out, \
                 and change it afterwards with `tallymesh cluster settings`"
            ));
        }
    }
    let shortened = after.shortened_since(before);
    if !shortened.is_empty() {
        return Err(format!(
            "a restore never shortens a retention, but with these settings {}: leave them out, or \
             raise the exceptions as well",
            shortened.join(", ")
        ));
    }
    Ok(config)
}

type Exceptions = BTreeMap<String, RetentionException>;

fn exceptions(retention: &Retention) -> [(&'static str, &Exceptions); 2] {
    [("metric", &retention.metrics), ("tenant", &retention.tenants)]
}

/// An exception may be a legal duty, so it does not end just because it was left out.
fn keep_unnamed(requested: &mut Exceptions, before: &Exceptions) {
    for (name, old) in before {
        let new = requested.entry(name.clone()).or_default();
        *new = RetentionException {
            raw: new.raw.or(old.raw),
            minute: new.minute.or(old.minute),
            hour: new.hour.or(old.hour),
            day: new.day.or(old.day),
        };
    }
}

/// How long journey rows are kept under an exception, if that shortens their retention.
fn rows_limit(general: &Retention, own: &RetentionException) -> Option<Keep> {
    own.raw.filter(|raw| *raw < general.raw.min(general.journeys))
}

/// Describes what has passed its retention, with a line for each setting.
pub(super) fn expired(retention: &Retention, shards: &[Extent], now_ms: i64) -> Vec<String> {
    let arrival_ms = shards.iter().filter_map(|shard| shard.oldest_arrival_ms).min();
    let event_ms = shards.iter().filter_map(|shard| shard.oldest_event_ms).min();
    let kinds = [
        ("raw", "raw events", "that arrived", arrival_ms),
        ("journeys", "journey rows", "from", event_ms),
        ("minute", "counts by minute", "from", event_ms),
        ("hour", "counts by hour", "from", event_ms),
        ("day", "counts by day", "from", event_ms),
    ];
    let mut lines = Vec::new();
    let mut add = |whose: &str, table: Option<&str>, periods: [Option<Keep>; 5]| {
        lines.extend(kinds.into_iter().zip(periods).filter_map(|(kind, kept)| {
            let (key, what, when, oldest_ms) = kind;
            let kept = kept.filter(|kept| *kept != NOT_KEPT)?;
            let before_ms = now_ms.saturating_sub_unsigned(kept.as_ms()?);
            (oldest_ms? < before_ms).then(|| {
                let (before, key, kept) =
                    (rfc3339(before_ms), table.unwrap_or(key), kept.in_words());
                format!("{what}{whose} {when} before {before} (retention.{key}: {kept})")
            })
        }));
    };
    let Retention { raw, journeys, minute, hour, day, .. } = *retention;
    add("", None, [raw, journeys, minute, hour, day].map(Some));
    for (kind, all) in exceptions(retention) {
        for (name, own) in all {
            let periods = [own.raw, rows_limit(retention, own), own.minute, own.hour, own.day];
            add(&format!(" of the {kind} `{name}`"), Some(format!("{kind}s").as_str()), periods);
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_neither_shortens_a_retention_nor_switches_one_on() {
        let set =
            |key: &str, text: &str| BTreeMap::from([(format!("retention.{key}"), text.to_owned())]);
        for (known, requested, says) in [
            (set("raw", "30d"), set("raw", "29d"), "never shortens"),
            (set("raw", "30d"), set("tenants", r#"{ a = { day = "1y" } }"#), "never shortens"),
            (set("raw", "0s"), set("raw", "30d"), "nothing to keep"),
            (set("metrics", r#"{ buy = { raw = "60d" } }"#), set("raw", "90d"), "journey rows"),
        ] {
            let before = Config::default().with_shared(&known).expect("valid").retention;
            assert!(longer(&before, &known).is_ok(), "{known:?}");
            let why = longer(&before, &requested).expect_err(says);
            assert!(why.contains(says), "{why}");
        }
    }
}
