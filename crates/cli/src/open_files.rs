//! The limit of open files. A node needs one for each connection and each segment in use.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The limit that macOS grants to every process. It starts at 256 there, and the system may refuse
/// the maximum that it reports, which is "unlimited".
const OPEN_MAX: u64 = 10_240;

/// Raises the limit to the allowed maximum. The usual limit of 1,024 is too low for a thousand
/// partitions.
pub(crate) fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raise_to = |current| setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    let at_least_open_max = limit.current.map(|current| current.max(OPEN_MAX));
    if let Err(error) = raise_to(limit.maximum).or_else(|_| raise_to(at_least_open_max)) {
        tracing::debug!(%error, "the limit of open files could not be raised");
    }
}

/// Returns the maximum number of connections for each of the client listeners. It is the setting or
/// its default, unless the connections could then take more than half of the process's open files.
pub(crate) fn limit_connections(setting: Option<usize>, default: usize, listeners: u64) -> usize {
    let requested = setting.unwrap_or(default);
    let limit = getrlimit(Resource::Nofile).current;
    let max = limit.map_or(usize::MAX, |limit| (limit / 2 / listeners) as usize);
    // Half of the default serves as many clients as a node is designed for.
    if max < setting.unwrap_or(default / 2) {
        tracing::warn!(
            max_connections = max,
            configured = requested,
            "the limit of open files is low, so the node accepts fewer connections: raise it (ulimit -n, or LimitNOFILE of a systemd unit)"
        );
    }
    requested.min(max)
}
