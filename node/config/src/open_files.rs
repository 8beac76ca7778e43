//! Raises the process's limit of open files, and works out how many connections fit within it. Each
//! connection counts as an open file.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tallymesh_storage::guards::guards_max;

use crate::Config;
use crate::limits::{FILES_RESERVED, POSTGRES_CONNECTIONS_MAX};

/// Raises the soft limit to the hard one. Shells and service managers start processes with a soft
/// limit of 1,024, for programs that use `select(2)`.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    // If it cannot be raised, the node accepts fewer connections; see `connections_that_fit`.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

/// Number of connections that this process can have, beside the files of a data directory.
pub fn connections_that_fit() -> usize {
    beside_files(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
}

fn beside_files(limit: u64) -> usize {
    // If the limit is very low, connections get only half of it: a node that cannot open files
    // cannot write.
    let left = limit.saturating_sub(FILES_RESERVED + guards_max(limit));
    usize::try_from(left.max(limit / 2)).unwrap_or(usize::MAX)
}

/// How many connections each port accepts at once. It is 0 for a port that is off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    pub http: usize,
    pub kafka: usize,
    pub postgres: usize,
}

impl ConnectionLimits {
    /// The configured limits, or lower ones if together they exceed [`connections_that_fit`].
    pub fn of(config: &Config) -> Self {
        let wanted = Self {
            http: config.http.connections_max,
            kafka: if config.kafka.addr.is_empty() { 0 } else { config.kafka.connections_max },
            postgres: if config.sql.postgres.is_empty() { 0 } else { POSTGRES_CONNECTIONS_MAX },
        };
        let limits = wanted.within(connections_that_fit());
        if limits != wanted {
            tracing::warn!(
                http = limits.http,
                kafka = limits.kafka,
                postgres = limits.postgres,
                "the limit of open files allows fewer connections than are configured; raise it \
                 (ulimit -n, LimitNOFILE=) to accept more"
            );
        }
        limits
    }

    /// Ports get equal shares, and what one does not need goes to the others.
    fn within(mut self, mut left: usize) -> Self {
        let mut ports = [&mut self.http, &mut self.kafka, &mut self.postgres];
        ports.sort();
        for (sharing, limit) in (1..=ports.len()).rev().zip(ports) {
            *limit = (left / sharing).max(1).min(*limit);
            left = left.saturating_sub(*limit);
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_ports_together_leave_files_for_the_data() {
        let within = |files, [http, kafka, postgres]: [usize; 3]| {
            let limits = ConnectionLimits { http, kafka, postgres }.within(beside_files(files));
            [limits.http, limits.kafka, limits.postgres]
        };
        assert_eq!(within(u64::MAX, [12_000, 1_000, 200]), [12_000, 1_000, 200]);
        assert_eq!(within(4_096, [12_000, 1_000, 200]), [1_360, 1_000, 200]);
        assert_eq!(within(1_024, [12_000, 1_000, 0]), [256, 256, 0]);
        assert_eq!(within(1_024, [12_000, 0, 0]), [512, 0, 0]);
        assert_eq!(within(0, [10, 10, 0]), [1, 1, 0]);
    }
}
