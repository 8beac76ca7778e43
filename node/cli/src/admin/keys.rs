//! `tallymesh keys ...`: manages API keys and their permissions.

pub mod tenants;

use std::path::PathBuf;

use reqwest::Method;
use serde_json::{Value, json};

use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, print_json, print_text};

const EXAMPLES: &str = "\
Examples:
  Create the first key (run this on a node's host); from then on, every client needs a key:
    tallymesh keys create --admin
    export TALLYMESH_KEY=tm_a_...

  For a shop's website, restricted to sending certain events:
    tallymesh keys create --name shop --scope ingest --origin https://shop.example --event \
                        page_view,purchase

  For a chart on a public page, restricted to one metric and one country:
    tallymesh keys create --scope query --metric page_view --filter country_code:GB --origin \
                        https://shop.example

  For Prometheus and Grafana:
    tallymesh keys create --name grafana --scope query

  Replace a key; the old one stays valid for another week:
    tallymesh keys rotate Xk3bQ9aZ --overlap 7d

Scopes are explained in docs/keys.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct KeysArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create a key, which is shown only once
    Create(Box<CreateArgs>),
    /// List keys
    Ls(LsArgs),
    /// Revoke a key, so that all nodes reject it
    Revoke(RevokeArgs),
    /// Create a replacement for a key
    Rotate(RotateArgs),
}

#[derive(Debug, clap::Args)]
struct CreateArgs {
    /// Description of the key
    #[arg(long, value_name = "TEXT", default_value = "")]
    name: String,
    /// Grant all permissions; same as --scope admin
    #[arg(long, conflicts_with = "scope")]
    admin: bool,
    /// Permissions to grant
    #[arg(
        long,
        value_name = "SCOPE,...",
        value_delimiter = ',',
        required_unless_present = "admin",
        value_parser = ["ingest", "query", "sql", "admin"]
    )]
    scope: Vec<String>,
    /// Tenant whose data the key can access [default: your own key's tenant]
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// How long the key is valid, such as 90d [default: forever]
    #[arg(long, value_name = "TIME")]
    expires: Option<String>,
    /// Events the key may send, comma-separated [default: all]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    event: Vec<String>,
    /// Metrics the key may query, comma-separated [default: all]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    metric: Vec<String>,
    /// Restrict the key to these named queries (your own, or the built-in active_users,
    /// signup_funnel, top_features, error_rate), or to a dashboard's data with dashboard:NAME
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    query: Vec<String>,
    /// Filter applied to every query made with the key; repeatable
    #[arg(long, value_name = "DIMENSION:VALUE")]
    filter: Vec<String>,
    /// Origins allowed to use the key, such as https://shop.example
    #[arg(long, value_name = "ORIGIN,...", value_delimiter = ',')]
    origin: Vec<String>,
    /// Maximum requests per second, per node [default: unlimited]
    #[arg(long, value_name = "N")]
    rate: Option<u32>,
    /// Public key (Ed25519, PEM); tokens signed with the matching private key are also accepted.
    /// See docs/keys.md
    #[arg(long, value_name = "FILE")]
    public_key: Option<PathBuf>,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct LsArgs {
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, clap::Args)]
struct RevokeArgs {
    /// Id of the key, from `tallymesh keys ls`
    id: String,
    #[command(flatten)]
    server: ServerArgs,
}

#[derive(Debug, clap::Args)]
struct RotateArgs {
    /// Id of the key, from `tallymesh keys ls`
    id: String,
    /// How long the old key stays valid
    #[arg(long, value_name = "TIME", default_value = "7d")]
    overlap: String,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: KeysArgs) -> Result<(), CliError> {
    match args.action {
        Action::Create(args) => create(*args).await,
        Action::Ls(args) => list(args).await,
        Action::Revoke(RevokeArgs { id, server }) => {
            let client = Client::new(&server)?;
            client.send(client.request(Method::DELETE, &path_of(&id))).await?;
            eprintln!("Revoked {id}: all nodes refuse it within a second.");
            Ok(())
        }
        Action::Rotate(RotateArgs { id, overlap, server, output }) => {
            let client = Client::new(&server)?;
            let request = client
                .request(Method::POST, &format!("{}/rotate", path_of(&id)))
                .json(&json!({ "overlap": overlap }));
            let made: Value = client.json(client.send(request).await?).await?;
            show(
                &made,
                output.format,
                &format!(
                    " It has the permissions of {id}, which stays valid for another {overlap}."
                ),
            )
        }
    }
}

fn path_of(id: &str) -> String {
    format!("/v1/keys/{}", form_urlencoded::byte_serialize(id.as_bytes()).collect::<String>())
}

async fn create(args: CreateArgs) -> Result<(), CliError> {
    let client = Client::new(&args.server)?;
    let mut body = json!({
        "name": args.name,
        "scopes": if args.admin { vec!["admin".to_owned()] } else { args.scope },
        "events": args.event,
        "metrics": args.metric,
        "queries": args.query,
        "filter": args.filter,
        "origins": args.origin,
    });
    let public_key = args.public_key.map(|path| {
        std::fs::read_to_string(&path)
            .map_err(|e| CliError::Usage(format!("--public-key {}: {e}", path.display())))
    });
    for (name, value) in [
        ("public_key", public_key.transpose()?.map(Value::from)),
        ("tenant", args.tenant.map(Value::from)),
        ("expires_in", args.expires.map(Value::from)),
        ("rate", args.rate.map(Value::from)),
    ] {
        if let Some(value) = value {
            body[name] = value;
        }
    }
    let made: Value = client
        .json(client.send(client.request(Method::POST, "/v1/keys").json(&body)).await?)
        .await?;
    let note = if args.server.has_key() {
        ""
    } else {
        " Now that there is a key, every client needs one: for these commands, `export \
         TALLYMESH_KEY=...`."
    };
    show(&made, args.output.format, note)
}

/// Prints only the key to stdout, so that scripts can use it.
fn show(made: &Value, format: Format, note: &str) -> Result<(), CliError> {
    if format != Format::Table {
        return print_json(made);
    }
    let key =
        made["key"].as_str().ok_or_else(|| CliError::Failed("the answer has no key".to_owned()))?;
    print_text(&format!("{key}\n"))?;
    eprintln!("\nThe key is shown only once.{note}");
    Ok(())
}

async fn list(args: LsArgs) -> Result<(), CliError> {
    let keys: Value = Client::new(&args.server)?.get_json("/v1/keys", &[]).await?;
    if args.output.format == Format::Json {
        return print_json(&keys);
    }
    let table = as_table(&keys)?;
    if table.is_empty() {
        eprintln!(
            "There are no keys yet: create the first one with `tallymesh keys create --admin`."
        );
        return Ok(());
    }
    table.print(args.output.format)
}

fn as_table(keys: &Value) -> Result<Table, CliError> {
    let keys = keys["data"]
        .as_array()
        .ok_or_else(|| CliError::Failed("the answer has no list of keys".to_owned()))?;
    let mut table = Table::new([
        "id",
        "name",
        "tenant",
        "scopes",
        "narrowed_to",
        "created",
        "expires",
        "last_used",
    ]);
    let words = |list: &Value| {
        list.as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect::<Vec<_>>()
            .join(" ")
    };
    for key in keys {
        let narrowed = ["events", "metrics", "queries", "filter", "origins"]
            .into_iter()
            .map(|name| words(&key[name]))
            .filter(|text| !text.is_empty());
        let narrowed = narrowed
            .chain(key["rate"].as_u64().map(|rate| format!("{rate}/s")))
            .collect::<Vec<_>>()
            .join(" ");
        let expires =
            if key["expired"] == true { json!("expired") } else { key["expires"].clone() };
        table.row(vec![
            key["id"].clone(),
            key["name"].clone(),
            key["tenant"].clone(),
            json!(words(&key["scopes"])),
            json!(narrowed),
            key["created"].clone(),
            expires,
            key["last_used"].clone(),
        ]);
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_keys_becomes_a_table() {
        let keys = json!({ "data": [{
            "id": "Xk3bQ9aZ",
            "name": "shop",
            "tenant": "default",
            "scopes": ["ingest"],
            "events": ["buy", "view"],
            "origins": ["https://shop.example"],
            "rate": 50,
            "created": "2026-01-01T00:00:00Z",
            "expires": null,
            "expired": false,
            "last_used": null,
        }]});
        let csv = as_table(&keys).expect("a list").to_csv();
        assert!(
            csv.contains(
                "Xk3bQ9aZ,shop,default,ingest,buy view https://shop.example \
                 50/s,2026-01-01T00:00:00Z,,"
            ),
            "{csv}"
        );
        assert!(as_table(&json!({})).is_err());
    }
}
