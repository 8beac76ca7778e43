//! `tallymesh tenants ...`: manages the tenants that share a cluster.

use reqwest::Method;
use serde_json::{Value, json};

use crate::client::{CliError, Client, ServerArgs};
use crate::output::{Format, OutputArgs, Table, print_json};

const EXAMPLES: &str = "\
Examples:
  Create a tenant and its first key; other tenants cannot see its data:
    tallymesh tenants create shop
    tallymesh keys create --tenant shop --admin

  Limit it to 1,000 events per second across all nodes:
    tallymesh tenants limits shop --events-per-s 1000

  Show the limits of all tenants:
    tallymesh tenants ls";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct TenantsArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Create a tenant
    Create(NamedArgs),
    /// List tenants and their limits
    Ls(LsArgs),
    /// Set a tenant's limits; any limit you omit is removed
    Limits(LimitsArgs),
    /// Show a tenant's daily events, users and sessions
    Usage(NamedArgs),
}

#[derive(Debug, clap::Args)]
struct NamedArgs {
    /// Name of the tenant
    tenant: String,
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
struct LimitsArgs {
    /// Name of the tenant
    tenant: String,
    /// Maximum events per second, across all nodes
    #[arg(long, value_name = "N")]
    events_per_s: Option<u64>,
    /// Maximum concurrent queries, per node
    #[arg(long, value_name = "N")]
    queries: Option<u32>,
    #[command(flatten)]
    server: ServerArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub async fn run(args: TenantsArgs) -> Result<(), CliError> {
    match args.action {
        Action::Create(NamedArgs { tenant, server, output }) => {
            changed(&server, output, Method::POST, "/v1/tenants", json!({ "name": tenant })).await
        }
        Action::Limits(LimitsArgs { tenant, events_per_s, queries, server, output }) => {
            let path = format!("/v1/tenants/{}/limits", encoded(&tenant));
            changed(
                &server,
                output,
                Method::PUT,
                &path,
                json!({ "events_per_s": events_per_s, "queries_max": queries }),
            )
            .await
        }
        Action::Ls(LsArgs { server, output }) => {
            let tenants: Value = Client::new(&server)?.get_json("/v1/tenants", &[]).await?;
            print(&tenants, tenants["data"].as_array().into_iter().flatten(), output.format)
        }
        Action::Usage(NamedArgs { tenant, server, output }) => {
            let usage: Value = Client::new(&server)?
                .get_json(&format!("/v1/tenants/{}/usage", encoded(&tenant)), &[])
                .await?;
            if output.format == Format::Json {
                return print_json(&usage);
            }
            let mut table = Table::new(["day", "events", "users", "sessions"]);
            for row in usage["data"].as_array().into_iter().flatten() {
                let values = &row["values"];
                let day = row["time"].as_str().and_then(|time| time.get(..10)).unwrap_or_default();
                table.row(vec![
                    json!(day),
                    values["events"].clone(),
                    values["users"].clone(),
                    values["sessions"].clone(),
                ]);
            }
            if usage["receipt"]["complete"] == false {
                eprintln!(
                    "Warning: these numbers may be too low, because counts of some of these days \
                     have expired or were lost. `-o json` shows the receipt."
                );
            }
            table.print(output.format)
        }
    }
}

fn encoded(name: &str) -> String {
    form_urlencoded::byte_serialize(name.as_bytes()).collect()
}

async fn changed(
    server: &ServerArgs,
    output: OutputArgs,
    method: Method,
    path: &str,
    body: Value,
) -> Result<(), CliError> {
    let client = Client::new(server)?;
    let tenant: Value =
        client.json(client.send(client.request(method, path).json(&body)).await?).await?;
    print(&tenant, [&tenant], output.format)
}

fn print<'a>(
    whole: &Value,
    tenants: impl IntoIterator<Item = &'a Value>,
    format: Format,
) -> Result<(), CliError> {
    if format == Format::Json {
        return print_json(whole);
    }
    let mut table = Table::new(["tenant", "events_per_s", "queries", "keys", "metrics"]);
    for tenant in tenants {
        let limits = &tenant["limits"];
        let cells = [
            &tenant["name"],
            &limits["events_per_s"],
            &limits["queries_max"],
            &tenant["keys"],
            &tenant["definitions"],
        ];
        table.row(cells.into_iter().cloned().collect());
    }
    table.print(format)
}
