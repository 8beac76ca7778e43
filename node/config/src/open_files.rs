//! Raises the process's limit of open files, and works out how many connections fit within it. Each
//! connection counts as an open file.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::limits::FILES_RESERVED;

/// Raises the soft limit to the hard one. Shells and service managers start processes with a soft
/// limit of 1,024, for programs that use `select(2)`.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    // If it cannot be raised, the node accepts fewer connections; see `connections_that_fit`.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
}

/// Returns `connections_max`, or less if the open-file limit is too low for that many connections
/// plus the files of the data directory.
pub fn connections_that_fit(connections_max: usize) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let fit = within(files, connections_max);
    if fit < connections_max {
        tracing::warn!(
            files,
            connections = fit,
            "the limit of open files is below http.connections_max; raise it (ulimit -n, \
             LimitNOFILE=) to accept more connections"
        );
    }
    fit
}

fn within(files: u64, connections_max: usize) -> usize {
    // If the limit is very low, connections get only half of it: a node that cannot open files
    // cannot write.
    let left = files.saturating_sub(FILES_RESERVED).max(files / 2);
    connections_max.min(usize::try_from(left).unwrap_or(usize::MAX)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_for_the_data() {
        assert_eq!(within(u64::MAX, 10_000), 10_000);
        assert_eq!(within(10_000, 10_000), 10_000 - FILES_RESERVED as usize);
        assert_eq!(within(1_024, 10_000), 512);
        assert_eq!(within(0, 10), 1);
    }
}
