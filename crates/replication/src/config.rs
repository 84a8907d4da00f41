//! The configuration of openraft. Only values that were found to matter differ from the defaults.

use std::{sync::Arc, time::Duration};

use openraft::{Config, ConfigError, SnapshotPolicy};

/// The leader lease. For at least this time after a leader's message, its followers vote for no
/// other candidate. openraft uses the maximum election timeout as the lease.
///
/// A silent leader is replaced after the lease and one election timeout, 1.3 to 1.7 s after its
/// last message. Both grow on slow machines: see `runtime::clock`.
pub(crate) const LEASE: Duration = Duration::from_millis(850);
/// The minimum election timeout. The range up to the maximum is wide enough that votes are rarely
/// split between two candidates.
const MIN_ELECTION_TIMEOUT_MS: u64 = 450;
/// The heartbeat interval. Every group that is not quiesced pays for its heartbeats, and a shorter
/// interval would shorten the failover only slightly.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// A follower that acknowledged entries within this time needs no heartbeat. The sum of this time,
/// the heartbeat interval and a tick is less than half the lease. This matters because a leader
/// must confirm its leadership before a proposal if the quorum's last acknowledgement is older than
/// half the lease.
pub(crate) const MAX_SILENCE: Duration = Duration::from_millis(150);
/// The maximum time that a follower may accept requests without a response. Its responses wait for
/// its disk.
pub(crate) const APPEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the configuration of a group.
pub(crate) fn config() -> Result<Arc<Config>, ConfigError> {
    let config = Config {
        cluster_name: "quipu".to_owned(),
        // The supervisor sends the heartbeats, at the times at which other groups do.
        enable_tick: false,
        // `ReplicaHandle` lets a replica campaign while its group is awake.
        enable_elect: false,
        heartbeat_interval: HEARTBEAT_INTERVAL.as_millis() as u64,
        election_timeout_min: MIN_ELECTION_TIMEOUT_MS,
        election_timeout_max: LEASE.as_millis() as u64,
        enable_pre_vote: Some(true),
        // The probe would stop the heartbeats of a leader without recent responses from a quorum.
        // This would also affect a leader that has just woken, because a quiesced group sends no
        // responses.
        quorum_loss_probe_interval: None,
        // After a restart, groups elect in turns. See `wakes`.
        enable_leader_restore: Some(false),
        // openraft sees that a follower has lost entries only once that follower abstains from
        // votes. See `conflicts`.
        allow_log_reversion: Some(true),
        // Retention decides which entries are purged, through the log. See `state_machine`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        install_snapshot_timeout: 10_000,
        api_channel_size: Some(1024),
        state_machine_channel_size: Some(64),
        // Disables the traces of log stages, which would use memory in every group.
        log_stage_capacity: Some(1),
        ..Config::default()
    };
    config.validate().map(Arc::new)
}

#[cfg(test)]
mod tests {
    use openraft::SnapshotPolicy;

    #[test]
    fn unsafe_openraft_settings_are_disabled() {
        let config = super::config().unwrap();
        assert_eq!(config.quorum_loss_probe_interval, None);
        assert_eq!(config.snapshot_policy, SnapshotPolicy::Never);
        assert_eq!(config.max_in_snapshot_log_to_keep, u64::MAX);
        // It would rely on the lease by the stretched clock.
        assert_eq!(config.enable_local_lease_read, None);
    }

    #[test]
    fn heartbeats_keep_leadership_confirmed() {
        let gap = super::HEARTBEAT_INTERVAL + crate::runtime::TICK + super::MAX_SILENCE;
        assert!(gap < super::LEASE / 2, "{gap:?}");
    }
}
