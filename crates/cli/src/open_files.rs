//! The limit of open files. A node needs one file for each segment and one for each connection.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit to the allowed maximum. The usual limit of 1,024 is too low for a thousand
/// partitions.
pub(crate) fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::debug!(%error, "the limit of open files could not be raised");
    }
}

/// Returns the maximum number of connections for each of the client listeners. It is
/// `requested`, unless the connections could then take more than half of the process's open files.
pub(crate) fn limit_connections(requested: usize, listeners: u64) -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    let max = limit.map_or(usize::MAX, |limit| (limit / 2 / listeners) as usize);
    if max < requested {
        tracing::warn!(
            max_connections = max,
            configured = requested,
            "the limit of open files is low, so the node accepts fewer connections: raise it (ulimit -n, or LimitNOFILE of a systemd unit)"
        );
    }
    requested.min(max)
}
