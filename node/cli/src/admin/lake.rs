//! `tallymesh lake`: shows where history is stored and how other programs can read it, and
//! repairs it.

pub(crate) mod repair;

use clap::Subcommand;
use serde_json::{Value, json};

use super::cluster::history::{cached, last_written, left_out, oldest_of};
use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, print_json, print_line, size};

const EXAMPLES: &str = "\
Examples:
  Show how much history is in memory, in files on disk and in the bucket, and what is waiting to \
                        be uploaded:
    tallymesh lake status

  Print the commands for reading the open (Iceberg) tables from DuckDB, ClickHouse or Python:
    tallymesh lake url

  Print the number of bytes waiting to be uploaded, for scripts:
    tallymesh lake status -o json | jq .backlog_bytes";

#[derive(Debug, clap::Args)]
pub struct LakeArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the size, row count and age of each storage tier, and the open (Iceberg) tables
    Status(StatusArgs),
    /// Print commands for reading the open (Iceberg) tables from DuckDB, ClickHouse and Python
    Url(UrlArgs),
    /// Find missing or damaged files, and put them back or rebuild them
    Repair(repair::RepairArgs),
}

#[derive(Debug, clap::Args)]
struct UrlArgs {
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
struct StatusArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: LakeArgs) -> Result<(), CliError> {
    let args = match args.action {
        Action::Status(args) => args,
        Action::Repair(args) => return repair::run(args).await,
        Action::Url(args) => return url(&args.server).await,
    };
    let cluster: Value = Client::new(&args.server)?.get_json("/v1/cluster", &[]).await?;
    let status = summary(&cluster);
    if args.output.format == Format::Json {
        return print_json(&status);
    }
    as_table(&status).print(args.output.format)?;
    if let Some(note) = shards_left_out(&status) {
        eprintln!("{note}");
    }
    if let Some(bytes) = status["staying_bytes"].as_u64().filter(|bytes| *bytes > 0) {
        eprintln!(
            "{} of the hot windows are still being counted, and stay whatever lake.hot says",
            size(bytes)
        );
    }
    if let Some(files) = status["files_to_rewrite"].as_u64().filter(|files| *files > 0) {
        eprintln!("files that still hold deleted or replaced rows, and will be rewritten: {files}");
    }
    for note in store_notes(&status) {
        eprintln!("{note}");
    }
    for table in status["tables"].as_array().into_iter().flatten() {
        let text = |name: &str| table[name].as_str();
        let name = text("name").unwrap_or_default();
        match (text("failure"), text("checked")) {
            (Some(failure), _) => eprintln!("table {name} is not up to date: {failure}"),
            (None, Some(checked)) => eprintln!(
                "table {name}: {} rows in {} files, up to date at {checked}",
                table["rows"], table["files"]
            ),
            (None, None) => eprintln!("table {name} is being written"),
        }
    }
    Ok(())
}

async fn url(server: &ServerArgs) -> Result<(), CliError> {
    let client = Client::new(server)?;
    let who: Value = client.get_json("/v1/whoami", &[]).await?;
    let config: Value = client.get_json("/iceberg/v1/config", &[]).await?;
    let (places, needs_key) = (&config["defaults"], who["needs_key"] == true);
    for line in lines(server.url.trim_end_matches('/'), places, needs_key) {
        print_line(line)?;
    }
    let tenant = who["tenant"].as_str().unwrap_or_default();
    eprintln!(
        "\nTables of the namespace {tenant}: rollups_1m, rollups_1h, rollups_1d, events. Macros \
         for users and percentiles: ops/lake/"
    );
    if let Some(dir) =
        places[LOCATION].as_str().and_then(|location| location.strip_prefix("file://"))
    {
        eprintln!(
            "Their files are in {dir}, so programs must run on that machine. With a bucket \
             (lake.url), they can run anywhere."
        );
    }
    if needs_key {
        eprintln!(
            "YOUR_KEY needs the scope sql. Create one with: tallymesh keys create --scope sql"
        );
    }
    Ok(())
}

const LOCATION: &str = "tallymesh.location";

/// Returns a command for each program. `places` is what the catalogue reports about the location of
/// files.
fn lines(url: &str, places: &Value, needs_key: bool) -> [String; 3] {
    let text = |name: &str| places[name].as_str();
    let (authorization, token, header) = match needs_key {
        true => (
            "TOKEN 'YOUR_KEY'",
            ", token='YOUR_KEY'",
            ", auth_header = 'Authorization: Bearer YOUR_KEY'",
        ),
        false => ("AUTHORIZATION_TYPE 'none'", "", ""),
    };
    let bucket =
        text(LOCATION).and_then(|location| location.strip_prefix("s3://")?.split('/').next());
    let (secret, files, endpoint) = match bucket {
        None => (String::new(), "'Parquet'", String::new()),
        Some(bucket) => {
            let region = text("s3.region").unwrap_or("us-east-1");
            let own = text("s3.endpoint").and_then(|endpoint| endpoint.split_once("://")).map(
                |(scheme, host)| {
                    format!(
                        ", ENDPOINT '{}', URL_STYLE 'path', USE_SSL {}",
                        host.trim_end_matches('/'),
                        scheme == "https"
                    )
                },
            );
            let server = text("s3.endpoint")
                .map_or_else(|| format!("https://s3.{region}.amazonaws.com"), str::to_owned);
            let secret = format!(
                "CREATE SECRET (TYPE s3, KEY_ID 'ACCESS_KEY', SECRET 'SECRET_KEY', REGION \
                 '{region}'{}); ",
                own.unwrap_or_default()
            );
            (
                secret,
                "'ACCESS_KEY', 'SECRET_KEY'",
                format!(", storage_endpoint = '{}/{bucket}'", server.trim_end_matches('/')),
            )
        }
    };
    [
        format!(
            "DuckDB      {secret}ATTACH 'tallymesh' AS tallymesh (TYPE iceberg, ENDPOINT \
             '{url}/iceberg', {authorization});"
        ),
        format!(
            "ClickHouse  SET allow_database_iceberg = 1; CREATE DATABASE tallymesh ENGINE = \
             DataLakeCatalog('{url}/iceberg/v1', {files}) SETTINGS catalog_type = 'rest', \
             warehouse = 'tallymesh'{endpoint}{header};"
        ),
        format!(
            "Python      pyiceberg.catalog.load_catalog('tallymesh', type='rest', \
             uri='{url}/iceberg'{token})"
        ),
    ]
}

/// The tiers of stored windows and raw events.
const TIERS: [(&str, &str); 3] = [
    ("hot", "memory and mapped files"),
    ("warm", "files beside the shards"),
    ("cold", "the store"),
];

/// Sums the storage tiers over all shards. Shards for which the node has no data are counted as
/// unknown.
fn summary(cluster: &Value) -> Value {
    let shards = cluster["shards"].as_array().map(Vec::as_slice).unwrap_or_default();
    let total = |name: &str, rows: &str, of: &dyn Fn(&'_ Value) -> Value| {
        let all: Vec<Value> = shards.iter().map(|shard| of(&shard["tiers"][name])).collect();
        let sum = |field: &str| all.iter().filter_map(|tier| tier[field].as_u64()).sum::<u64>();
        let from = all.iter().filter_map(|tier| tier["from"].as_str()).min();
        json!({"tier": name, "bytes": sum("bytes"), rows: sum(rows), "from": from})
    };
    let tiers = TIERS.map(|(name, _)| total(name, "windows", &Value::clone));
    let events = TIERS.map(|(name, _)| total(name, "events", &|tier| tier["raw"].clone()));
    let store = &cluster["history_store"];
    let backlog: u64 = if store.is_null() {
        0
    } else {
        [&tiers[1], &events[1]].iter().filter_map(|tier| tier["bytes"].as_u64()).sum()
    };
    let unknown = shards.iter().filter(|shard| shard["tiers"].is_null()).count();
    let of_shards = |field: &str| -> u64 {
        shards.iter().filter_map(|shard| shard["tiers"][field].as_u64()).sum()
    };
    json!({
        "tiers": tiers,
        "staying_bytes": of_shards("staying_bytes"),
        "files_to_rewrite": of_shards("files_to_rewrite"),
        "raw": events,
        "backlog_bytes": backlog,
        "shards": shards.len(),
        "unknown_shards": unknown,
        "store": store,
        "tables": cluster["tables"]
    })
}

fn shards_left_out(status: &Value) -> Option<String> {
    left_out(status["unknown_shards"].as_u64()? as usize, status["shards"].as_u64()? as usize)
}

fn store_notes(status: &Value) -> Vec<String> {
    let store = &status["store"];
    let Some(place) = store["place"].as_str() else { return Vec::new() };
    let waiting = status["backlog_bytes"].as_u64().unwrap_or_default();
    let mut notes = vec![
        format!("store: {place}, {}", last_written(store["last_stored"].as_str())),
        format!("{} waiting to be uploaded", size(waiting)),
    ];
    notes.extend(store["cached_bytes"].as_u64().and_then(cached));
    if let Some(failure) = store["failure"].as_str() {
        notes.push(format!("it cannot be written to at the moment: {failure}"));
    }
    notes
}

fn as_table(status: &Value) -> Table {
    let mut table = Table::new(["tier", "where", "what", "rows", "bytes", "oldest", "meaning"]);
    for (at, (name, place)) in TIERS.iter().enumerate() {
        for (of, what) in [("tiers", "windows"), ("raw", "events")] {
            let tier = &status[of][at];
            table.row(vec![
                json!(name),
                json!(place),
                json!(what),
                tier[what].clone(),
                tier["bytes"].clone(),
                tier["from"].clone(),
                json!(tier["from"].is_string().then(|| oldest_of(name, what))),
            ]);
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiers_are_added_up_and_what_waits_for_a_store_is_said() {
        let tier = |bytes: u64, from: Value| {
            let raw = json!({"bytes": 2 * bytes, "events": bytes / 5, "from": from});
            json!({"bytes": bytes, "windows": bytes / 10, "from": from, "raw": raw})
        };
        let shard = |day: u8| {
            let from = json!(format!("2026-01-0{day}T00:00:00Z"));
            json!({
                "tiers": {
                    "hot": tier(100, from.clone()),
                    "staying_bytes": 30,
                    "files_to_rewrite": 2,
                    "warm": tier(20, from),
                    "cold": tier(0, Value::Null)
                }
            })
        };
        let mut cluster = json!({
            "shards": [shard(3), shard(2), {"tiers": null}],
            "history_store": {"place": "s3://bucket", "cached_bytes": 2_048}
        });
        let status = summary(&cluster);
        assert_eq!((&status["backlog_bytes"], &status["unknown_shards"]), (&json!(120), &json!(1)));
        assert_eq!(status["staying_bytes"], 60);
        assert_eq!(status["files_to_rewrite"], 4);
        assert!(shards_left_out(&status).expect("a note").contains("without 1 of 3 shards"));
        assert_eq!(shards_left_out(&summary(&json!({"shards": [shard(1)]}))), None);
        assert_eq!(
            store_notes(&status),
            [
                "store: s3://bucket, nothing written since this node started",
                "120 B waiting to be uploaded",
                "2.0 KiB cached on this node (lake.warm)"
            ]
        );
        let csv = as_table(&status).to_csv();
        let rows: Vec<&str> = csv.lines().skip(1).take(3).collect();
        assert_eq!(
            rows,
            [
                "hot,memory and mapped files,windows,20,200,2026-01-02T00:00:00Z,block begins",
                "hot,memory and mapped files,events,40,400,2026-01-02T00:00:00Z,event arrived",
                "warm,files beside the shards,windows,4,40,2026-01-02T00:00:00Z,file begins"
            ]
        );
        cluster["history_store"] = Value::Null;
        assert_eq!(summary(&cluster)["backlog_bytes"], 0);
    }

    #[test]
    fn lines_name_what_each_program_needs() {
        let plain = lines("http://node:7070", &json!({LOCATION: "file:///data/tables"}), false);
        assert!(
            plain[0].ends_with("ENDPOINT 'http://node:7070/iceberg', AUTHORIZATION_TYPE 'none');"),
            "{plain:?}"
        );
        let places = json!({
            LOCATION: "s3://analytics/tallymesh/7c",
            "s3.endpoint": "http://store:9000",
            "s3.region": "eu-central-1"
        });
        let keyed = lines("https://node", &places, true);
        assert!(keyed.iter().all(|line| line.contains("YOUR_KEY")), "{keyed:?}");
        assert!(
            keyed[0].contains(
                "REGION 'eu-central-1', ENDPOINT 'store:9000', URL_STYLE 'path', USE_SSL false"
            ),
            "{keyed:?}"
        );
        assert!(keyed[1].contains("storage_endpoint = 'http://store:9000/analytics'"), "{keyed:?}");
    }
}
