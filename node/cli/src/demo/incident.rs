//! Stages an incident in the demo's sample product, for users to discover. From three hours before
//! the demo's first start, verification mails to one provider are lost. That time is stored with
//! the data, so that resent events stay the same. An alert rule, which is created once, detects the
//! incident.

use std::fs;
use std::path::{Path, PathBuf};

use reqwest::Method;
use serde::{Deserialize, Serialize};
use tallymesh_protocol::error::ErrorCode;
use tallymesh_protocol::time::{Grain, HOUR_MS};
use tallymesh_storage::disk::{RealDisk, replace_file};

use crate::client::{CliError, Client};
use crate::traffic::demo::definitions::{ALERT, ERRORS, alert, errors};

const FILE: &str = "incident.json";
const BEFORE_FIRST_START_MS: i64 = 3 * HOUR_MS;
/// Durations of more than this many hours are shown in days.
const TOLD_HOURS_MAX: i64 = 48;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredIncident {
    mails_lost_from_ms: i64,
    /// Whether the alert rule was created. If somebody deletes it, it is not created again.
    has_rule: bool,
}

/// The incident of one data directory.
pub struct Incident {
    file: PathBuf,
    stored: StoredIncident,
}

impl Incident {
    /// Loads the incident, or creates it if there is none, even if the directory holds data from an
    /// earlier build.
    ///
    /// # Errors
    /// The directory cannot be written to.
    pub fn of(dir: &Path, now_ms: i64) -> Result<Self, CliError> {
        let file = dir.join(FILE);
        // An invalid file is replaced. At worst, the incident begins later.
        if let Some(stored) =
            fs::read(&file).ok().and_then(|json| serde_json::from_slice(&json).ok())
        {
            return Ok(Self { file, stored });
        }
        let mails_lost_from_ms = Grain::Minute.floor(now_ms) - BEFORE_FIRST_START_MS;
        let incident =
            Self { file, stored: StoredIncident { mails_lost_from_ms, has_rule: false } };
        incident.write()?;
        Ok(incident)
    }

    pub fn mails_lost_from_ms(&self) -> i64 {
        self.stored.mails_lost_from_ms
    }

    /// Creates the alert rule that detects the incident, unless that was done before. Call this
    /// after the past day's events have been sent, because a new rule is evaluated over that day at
    /// once. If creating the rule fails, the demo goes on, and the next start tries again.
    pub async fn watch(&mut self, client: &Client) {
        if !self.stored.has_rule
            && let Err(error) = self.make_rule(client).await
        {
            eprintln!("cannot create the alert `{ALERT}`: {error}");
        }
    }

    async fn make_rule(&mut self, client: &Client) -> Result<(), CliError> {
        for (name, rule) in [(ALERT, alert()), (ERRORS, errors())] {
            // Version 0 means that the rule must be new, so no rule that somebody wrote is
            // overwritten.
            let request =
                client.request(Method::PUT, &format!("/v1/alerts/{name}?version=0")).json(&rule);
            match client.send(request).await {
                Ok(_) => {}
                Err(CliError::Refused(problem)) if problem.code == ErrorCode::Conflict => {}
                Err(error) => return Err(error),
            }
        }
        self.stored.has_rule = true;
        self.write()
    }

    fn write(&self) -> Result<(), CliError> {
        let json = serde_json::to_vec(&self.stored).map_err(std::io::Error::other);
        let written = json.and_then(|json| replace_file(&RealDisk, &self.file, &json));
        written.map_err(|e| CliError::Failed(format!("{}: {e}", self.file.display())))
    }

    /// The hint in the banner; `url` has no trailing slash.
    pub fn hint(&self, url: &str, now_ms: i64) -> String {
        let hours = (now_ms - self.stored.mails_lost_from_ms) / HOUR_MS;
        let ago = if hours < TOLD_HOURS_MAX {
            format!("{hours} hours")
        } else {
            format!("{} days", hours / 24)
        };
        format!("sign-ups dropped {ago} ago: find out why at {url}/alerts")
    }
}

#[cfg(test)]
mod tests {
    use tallymesh_protocol::time::DAY_MS;

    use super::*;

    const NOW: i64 = 1_773_187_212_345;

    #[test]
    fn moment_stays_where_it_was_when_the_demo_starts_again() {
        let dir = tempfile::tempdir().expect("directory");
        let first = Incident::of(dir.path(), NOW).expect("made");
        assert_eq!(first.mails_lost_from_ms(), 1_773_187_200_000 - 3 * HOUR_MS);
        assert_eq!(
            first.hint("http://a", NOW),
            "sign-ups dropped 3 hours ago: find out why at http://a/alerts"
        );
        let again = Incident::of(dir.path(), NOW + 5 * DAY_MS).expect("read");
        assert_eq!(again.mails_lost_from_ms(), first.mails_lost_from_ms());
        assert!(again.hint("http://a", NOW + 5 * DAY_MS).contains("dropped 5 days ago"));
        fs::write(dir.path().join(FILE), "{\"mails").expect("written");
        assert_eq!(
            Incident::of(dir.path(), NOW + DAY_MS).expect("made anew").mails_lost_from_ms(),
            first.mails_lost_from_ms() + DAY_MS
        );
    }
}
