//! Creates the tables and views that are missing.

use super::{Failure, NO_DATABASE, REPLICA_EXISTS, Server};
use crate::schema::{MIGRATIONS, Migration};

/// Error code for `DROP VIEW` on an object that is not a view.
const NO_VIEW: u32 = 80;
/// How long a statement waits for the other servers of a cluster, in seconds. It is shorter than our
/// own timeout, so that the error is ClickHouse's.
const DDL_TIMEOUT_S: &str = "45";
/// The name of the step for a new replica or shard.
const COPY: &str = "existing tables to new servers";

/// Statements to run in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub name: &'static str,
    pub statements: Vec<String>,
}

impl Step {
    /// Whether migrations may turn out to be pending once this has run.
    pub fn may_hide_migrations(&self) -> bool {
        self.name == COPY
    }
}

impl Server {
    /// Returns the migrations that were never run on this server, or whose tables or views are
    /// missing.
    async fn lacking(&self) -> Result<Vec<Migration>, Failure> {
        let database = &self.place.database;
        let done: Vec<(u32,)> =
            match self.ask(&format!("SELECT number FROM {database}.tallymesh_schema")).await {
                Err(failure) if failure.is_not_there() => Vec::new(),
                done => done?,
            };
        let there: Vec<(String,)> = self
            .ask(&format!("SELECT name FROM system.tables WHERE database = '{database}'"))
            .await?;
        let is_there = |name: &String| there.iter().any(|(there,)| there == name);
        let is_whole = |step: &Migration| {
            done.contains(&(step.number,)) && step.makes(&self.place).iter().all(is_there)
        };
        Ok(MIGRATIONS.into_iter().filter(|step| !is_whole(step)).collect())
    }

    /// Returns what has to run next. Servers that lack the tables of the others come first, and
    /// alone. Otherwise it is the first missing migration and all after it, because later ones may
    /// replace what it creates.
    ///
    /// # Errors
    /// Errors of ClickHouse. In a cluster, every server has to answer, and the replicas of each
    /// shard have to share their data.
    pub async fn pending(&self) -> Result<Vec<Step>, Failure> {
        let copies = self.missing_on_servers().await?;
        let mut steps = if copies.is_empty() {
            let first = self.lacking().await?.first().map_or(u32::MAX, |step| step.number);
            let pending = MIGRATIONS.iter().filter(|migration| migration.number >= first);
            pending.map(|of| Step { name: of.file, statements: of.script(&self.place) }).collect()
        } else {
            vec![Step { name: COPY, statements: copies }]
        };
        let (Some(cluster), Some(first)) = (&self.place.cluster, steps.first()) else {
            return Ok(steps);
        };
        if !self.is_replicated_database().await? {
            self.check_macros(cluster).await?;
        } else if first.name == COPY {
            let text =
                "the database has the engine Replicated, so create it on new servers by hand";
            return Err(Failure { code: Some(NO_DATABASE), ..Failure::lasting(text) });
        } else {
            for sql in steps.iter_mut().flat_map(|step| &mut step.statements) {
                *sql = self.place.in_replicated_database(sql);
            }
        }
        Ok(steps)
    }

    /// Runs the pending steps before rows are written. If this server can take rollups without
    /// them, missing rights or trouble on another server are returned as `Ok(Some(_))`.
    ///
    /// # Errors
    /// As [`Self::migrate`].
    pub async fn migrate_to_write(&self) -> Result<Option<Failure>, Failure> {
        let Err(failure) = self.migrate().await else { return Ok(None) };
        let may_be_elsewhere = self.place.cluster.is_some() && failure.code.is_some();
        if !failure.lacks_right() && !may_be_elsewhere {
            return Err(failure);
        }
        match self.lacking().await?.as_slice() {
            [] if failure.lacks_right() && self.pending().await.is_ok_and(|of| !of.is_empty()) => {
                let text = "this user may not create them; run `tallymesh clickhouse migrate`";
                Ok(Some(Failure::lasting(text)))
            }
            // The other servers could not be checked, and nothing is known to be missing.
            [] if failure.lacks_right() || failure.passes => Ok(None),
            lacking if lacking.iter().all(|step| step.is_optional) => Ok(Some(failure)),
            _ => Err(failure),
        }
    }

    /// Runs the pending steps and returns them. Existing rows are not changed.
    ///
    /// # Errors
    /// As [`Self::pending`], or the statement that failed.
    pub async fn migrate(&self) -> Result<Vec<Step>, Failure> {
        let mut done = self.run_pending().await?;
        if !done.is_empty() && self.place.cluster.is_some() {
            // This checks the new tables, and runs the migrations that had to wait for new servers.
            done.extend(self.run_pending().await?);
        }
        Ok(done)
    }

    async fn run_pending(&self) -> Result<Vec<Step>, Failure> {
        let pending = self.pending().await?;
        for Step { name, statements } in &pending {
            for statement in statements {
                match self.run_ddl(statement).await {
                    // One of the user's own tables has the name of one of our views, and stays.
                    Err(failure)
                        if failure.code == Some(NO_VIEW) && statement.starts_with("DROP VIEW ") => {
                    }
                    result => result.map_err(|failure| in_statement(name, statement, failure))?,
                }
            }
        }
        Ok(pending)
    }

    pub(super) async fn run_ddl(&self, statement: &str) -> Result<(), Failure> {
        if self.place.cluster.is_none() {
            return self.run(statement).await;
        }
        let client = (self.client.clone())
            .with_setting("distributed_ddl_task_timeout", DDL_TIMEOUT_S)
            .with_setting("distributed_ddl_output_mode", "throw");
        Self { client, ..self.clone() }.run(statement).await
    }

    /// Whether the database itself takes statements to all servers.
    pub(super) async fn is_replicated_database(&self) -> Result<bool, Failure> {
        let Some(cluster) = &self.place.cluster else { return Ok(false) };
        // This server may be the new one that lacks the database.
        self.has_any(&format!(
            "clusterAllReplicas('{cluster}', system.databases) WHERE name = '{}' AND engine = \
             'Replicated'",
            self.place.database
        ))
        .await
    }
}

fn in_statement(step: &str, statement: &str, failure: Failure) -> Failure {
    let first = statement.lines().next().unwrap_or_default();
    let advice = match failure.code {
        Some(REPLICA_EXISTS) => {
            ". If that server lost its disk, run SYSTEM DROP REPLICA on another one of its shard. \
             Otherwise two servers have the same {shard} and {replica} macros"
        }
        _ => "",
    };
    Failure { text: format!("{step}: `{first}`: {failure}{advice}"), ..failure }
}
