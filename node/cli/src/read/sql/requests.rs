//! Requests to `/v1/sql` and `/v1/sql/schema`.

use reqwest::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tallymesh_protocol::query::answer::{Lost, Uncounted};
use tallymesh_protocol::sql::Expired;

use super::statement::Statement;
use crate::client::{CliError, Client};

#[derive(Debug, Deserialize)]
pub struct Column {
    pub name: String,
    #[serde(rename = "type", default)]
    pub kind: String,
}

#[derive(Debug, Deserialize)]
pub struct Rows {
    pub columns: Vec<Column>,
    pub rows: Vec<Vec<Value>>,
    /// Whether there are more rows than the limit allowed.
    #[serde(default)]
    pub is_truncated: bool,
    #[serde(default)]
    pub took_ms: u64,
    #[serde(default)]
    pub receipt: Receipt,
}

#[derive(Debug, Default, Deserialize)]
pub struct Receipt {
    #[serde(default)]
    pub uncounted: Vec<Uncounted>,
    pub lost: Option<Lost>,
    #[serde(default)]
    pub expired: Vec<Expired>,
}

/// The tables and functions that exist.
#[derive(Debug, Default, Deserialize)]
pub struct Schema {
    #[serde(default)]
    pub tables: Vec<Table>,
    #[serde(default)]
    pub functions: Vec<Function>,
}

#[derive(Debug, Deserialize)]
pub struct Table {
    pub name: String,
    #[serde(default)]
    pub about: String,
    #[serde(default)]
    pub columns: Vec<TableColumn>,
}

#[derive(Debug, Deserialize)]
pub struct TableColumn {
    pub name: String,
    #[serde(rename = "type", default)]
    pub kind: String,
    #[serde(default)]
    pub about: String,
}

#[derive(Debug, Deserialize)]
pub struct Function {
    pub name: String,
    #[serde(default)]
    pub signature: String,
    #[serde(default)]
    pub about: String,
}

/// The options that apply to every statement.
#[derive(Debug, Default)]
pub struct QueryOptions {
    pub parameters: Map<String, Value>,
    pub rows_max: Option<u64>,
}

impl QueryOptions {
    /// Whether a limit of the node has left out rows that were asked for.
    pub fn is_cut_by_node(&self, rows: &Rows) -> bool {
        rows.is_truncated && self.rows_max.is_none_or(|asked| (rows.rows.len() as u64) < asked)
    }

    /// Runs a statement and returns its rows.
    ///
    /// # Errors
    /// Any error that the node reports. The message shows the line of the statement with the error.
    pub async fn rows(&self, client: &Client, statement: &Statement<'_>) -> Result<Rows, CliError> {
        let mut body = json!({ "query": statement.text });
        if !self.parameters.is_empty() {
            body["parameters"] = self.parameters.clone().into();
        }
        if let Some(rows_max) = self.rows_max {
            body["max_rows"] = rows_max.into();
        }
        match client.send(client.request(Method::POST, "/v1/sql").json(&body)).await {
            Ok(response) => client.json(response).await,
            Err(CliError::Refused(mut problem)) => {
                let marked = problem
                    .position
                    .and_then(|at| statement.marked(at.line as usize, at.column as usize));
                if let Some(marked) = marked {
                    problem.detail = format!("{}\n{marked}", problem.detail.trim_end());
                }
                Err(CliError::Refused(problem))
            }
            Err(error) => Err(error),
        }
    }
}

/// Fetches the available tables and functions.
///
/// # Errors
/// The request fails.
pub async fn schema(client: &Client) -> Result<Schema, CliError> {
    client.get_json("/v1/sql/schema", &[]).await
}
