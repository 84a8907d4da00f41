//! Deliberately broken code. Each mutant must be detected by one of its own invariants.

mod detection;
mod messages;

use clap::ValueEnum;

pub(crate) use self::messages::{
    alter_batches, alter_lists, answer_before_flush, claim_match, drop_key, limit_heartbeat,
    skip_joint_consensus,
};

use crate::{brokers::fronts::Front, workloads::Kind};

/// The defect of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Mutant {
    /// After a node has started, its disk ignores syncs.
    LosesSyncs,
    /// Followers acknowledge entries before they are flushed.
    AnswersBeforeFlush,
    /// Replicas grant every vote request.
    VotesTwice,
    /// A producer assigns new sequence numbers when it retries a batch.
    RenumbersRetries,
    /// A producer treats the leader's own append as an acknowledgement.
    AcceptsLeaderAcks,
    /// Readers receive uncommitted records.
    ReadsUncommitted,
    /// Creations, removals and renames of files are not synced.
    SkipsDirectorySyncs,
    /// The write-ahead log refers to batches without syncing their segments.
    RefersToUnsyncedBatches,
    /// Nodes skip some of the requested records.
    SkipsRecords,
    /// Readers receive data with a flipped bit.
    FlipsBits,
    /// A node restarts with an empty disk after a crash.
    LosesDisk,
    /// One node receives batches that differ from the leader's.
    AltersBatches,
    /// One node stays disconnected from all others after the faults end.
    StaysPartitioned,
    /// Readers sometimes see a high watermark of zero.
    LowersHighWatermark,
    /// A replica becomes a voter before it has caught up.
    PromotesTooEarly,
    /// A reassignment is marked as complete, and the old replicas are removed, before the voters
    /// have changed.
    FinishesMoveTooEarly,
    /// Followers switch from the old voters to the new ones without a joint configuration.
    SkipsJointConsensus,
    /// A removed replica keeps running.
    KeepsRemovedReplica,
    /// A replica that returns to a node does not know that it had been removed.
    ForgetsRemoval,
    /// A replica without its previous entries claims to have them.
    ClaimsLostEntries,
    /// Leadership is transferred to a replica that lacks entries.
    TransfersToLaggingReplica,
    /// Replicas are not notified of lost nodes.
    HidesLostNodes,
    /// Nodes measure no round trips, and cannot tell a late node from a lost one.
    FixedTimes,
    /// The answer to a heartbeat counts only until the next one is due.
    DropsLateHeartbeats,
    /// A vote counts only if it is stored and arrives within the shortest election timeout.
    DropsLateVotes,
    /// Replicas call their disk on the threads of the runtime.
    BlocksRuntime,
    /// A leader stays although its disk hangs.
    KeepsHangingDisk,
    /// Raft groups never quiesce.
    NeverQuiesces,
    /// The checksums of a segment are changed to match its corruption.
    HidesCorruption,
    /// One key is missing when the logs are compared at the end.
    DropsKey,
    /// The result of a repair does not replace the corrupt segment, nor does another log.
    SkipsRepair,
    /// The error of a bad sector does not count as damage.
    IgnoresBadSectors,
    /// Each snapshot discards what the copy of its segments has verified.
    RestartsCopies,
    /// New records count against the rate of a catch-up.
    ThrottlesNewRecords,
    /// A group member continues to process revoked partitions.
    KeepsRevokedPartitions,
    /// A group member considers offsets committed even if the commit has failed.
    IgnoresCommitErrors,
    /// A leader deletes by age without comparing its clock with those of the other nodes.
    TrustsOwnClock,
    /// A queue releases its locks when it has loaded its state.
    ForgetsLocks,
    /// A queue responds before its changes are committed.
    AnswersBeforeCommit,
    /// A queue keeps some accepts only in memory.
    ForgetsAccepts,
    /// A queue delivers some messages although their key is busy.
    IgnoresBusyKey,
    /// A queue keeps the latest time of day that it has seen, even if the clock is set back.
    IgnoresClockSetBack,
    /// A queue without a confirmed time waits for only half of the delay of a retry.
    ShortensUnconfirmedDelays,
    /// A queue finishes scheduled messages when they are due.
    DropsScheduled,
    /// A queue finishes dead letters even if their append has failed.
    FinishesUnstoredDeadLetters,
    /// A queue uses a new producer epoch when it retries a batch of dead letters.
    RenumbersDeadLetters,
    /// A queue limits the distance from its first unfinished message, as Kafka does.
    LimitsOffsetWindow,
    /// A queue takes new messages although its memory is used up.
    IgnoresMemoryLimit,
    /// A queue with a backlog remembers no message ids.
    ForgetsIds,
    /// A queue ignores the priorities of the messages that it scans in a backlog.
    IgnoresLatePriorities,
    /// A transaction coordinator sends markers before its decision is committed.
    MarksBeforeDecision,
    /// A transaction coordinator sends no marker to one of several partitions.
    ForgetsParticipant,
    /// A transaction coordinator accepts the commit of a fenced producer.
    AdmitsOldEpoch,
    /// A transaction coordinator answers a repeated commit as if it had aborted the transaction.
    ForgetsDecision,
    /// A replica without an open transaction confirms a marker without a write.
    AnswersNothingOpen,
    /// A late marker ends the producer's next transaction.
    IgnoresMarkerNumber,
    /// Partitions store some commit markers as abort markers.
    AbortsCommitted,
    /// A partition opens a transaction without asking the coordinator.
    SkipsRegistration,
    /// A partition opens a transaction whose marker has overtaken the registration.
    AcceptsLateRegistration,
    /// The last stable offset follows from the end of the log instead of the high watermark.
    TrustsUncommittedMarkers,
    /// The last stable offset passes old open transactions.
    ExpiresOpenProducers,
    /// Readers receive no list of aborted transactions.
    LosesAbortedRanges,
    /// Replicas forget old abort markers although their records remain.
    CompactsMarkers,
    /// The offsets of a transaction take effect before it ends.
    ShowsPendingOffsets,
    /// A marker for another node counts as written without being sent.
    DropsMarkers,
    /// A marker for another node has the opposite decision.
    InvertsMarkers,
    /// A settlement for another node is confirmed without being sent.
    DropsSettlements,
    /// Dead letters for another node count as stored without being sent.
    DropsForwardedBatches,
    /// Dead letters for another node are sent twice, with different producer ids.
    RepeatsForwardedBatches,
    /// The end of a reassignment does not reach the controller on another node.
    DropsFinishedMoves,
    /// The controller gives several nodes the same producer ids.
    RepeatsProducerIds,
    /// A new leader continues a reassignment without bringing its metadata up to date.
    MovesByOldMetadata,
    /// The controller receives no reports of the other nodes.
    HidesUsage,
    /// A forced recovery takes the replicas of other nodes for empty.
    ForgetsSurvivors,
    /// A forced recovery assumes that no record is lost.
    OverstatesEnds,
    /// A forced recovery skips no offsets and no terms.
    ReusesOffsets,
    /// Routed dead letters for another node count as stored without being sent.
    DropsRoutedLetters,
    /// Routed dead letters for another node are sent twice, with different producer ids.
    RepeatsRoutedLetters,
    /// The leader of a queue on another node confirms a deletion at once, whatever the queue owes.
    DeletesOwedLetters,
    /// Some requests for messages lose their reply, and no node finds their locks.
    HidesLostDeliveries,
    /// A change of the topology does not wait for the other nodes, which receive it late.
    DelaysBindings,
    /// The repetition of a request for a stream or a key on another node is not recognized.
    ForgetsTokens,
    /// An `XACK` for another node is confirmed without being sent.
    DropsStreamAcknowledgements,
    /// A trim on another node removes all entries.
    TrimsEverything,
    /// A leader confirms that a stream does not expire, and lets it expire.
    ForgetsRenewals,
    /// The leader of the keyspace does not recognize a repeated request.
    RepeatsCommands,
    /// The leader of the keyspace hides some published messages from other nodes.
    SkipsMessages,
    /// A mirror closes the gaps of its source.
    OmitsFillers,
    /// A mirror continues after a batch that it has lost.
    AppendsAfterFailure,
    /// A mirror does not notice that its source has another history.
    SkipsComparison,
    /// A mirror stores group offsets beyond its end.
    CopiesOffsetsBeyondEnd,
    /// A promotion does not wait for open transactions.
    PromotesOpenTransaction,
    /// A node denies a schema without a catch-up.
    TrustsSchemaCopy,
    /// The registry gives each id twice.
    RepeatsSchemaIds,
    /// The bucket confirms some objects without storing them.
    DropsUploads,
    /// An upload counts as complete before it ends.
    ConfirmsWritesEarly,
    /// A deletion hits the next object in the directory.
    DeletesOtherObject,
    /// Objects are never deleted.
    IgnoresDeletions,
    /// A download has the bytes of the next object in the directory.
    ReturnsOtherObject,
    /// A restore copies the next object in the directory.
    CopiesOtherObject,
    /// One node retires objects at other times than the leader.
    AltersLists,
    /// Evicted records come without their aborted transactions.
    LosesEvictedAborts,
    /// The lookup of a time ignores evicted records.
    SearchesOnlyDisks,
    /// A read is out of range if the bucket fails.
    ReportsOutageAsOutOfRange,
    /// A batch counts as new if it is repeated after its eviction.
    ForgetsEvictedProducers,
    /// Retention counts each byte twice.
    CountsBothTiers,
    /// A restore point has the contents of an earlier one.
    RepeatsPoints,
    /// A restore point leaves out the records after the start of an open transaction.
    IgnoresOpenTransactions,
    /// A forced recovery trusts the records of a survivor that a later leader has replaced.
    TrustsSurvivors,
    /// A restore has the positions of its point, and the output topics of an earlier one.
    RestoresOlderOutput,
    /// A restore has the positions of an earlier point than its plan says.
    RestoresOlderPositions,
    /// A copy of the nodes does not see the claims of the original.
    IgnoresClaims,
    /// A cluster does not see that another one has taken over its bucket.
    IgnoresOwner,
    /// The check before an eviction passes although the object is missing.
    EvictsUnconfirmed,
    /// The sweep does not notice that an object is missing.
    IgnoresMissingObjects,
    /// The window of the points before a take-over starts at their own times.
    DeletesFormerPoints,
    /// A node that replaces another is ready before it has any replica.
    ReadyWhileEmpty,
    /// Links use only the addresses from the settings and from the applied metadata.
    ForgetsAddresses,
    /// A recovery succeeds without an effect if all lost nodes are draining.
    SkipsDrainingLostNodes,
    /// The status does not check whether one zone has a majority of the voters.
    IgnoresZones,
    /// The cancellation of a drain succeeds without an effect.
    KeepsDraining,
    /// A node drops the announced leaders of topics that it has not replayed yet.
    DropsEarlyAnnouncements,
    /// A leader does not repair a replica that has less than it had acknowledged.
    LeavesOldCopy,
    /// A data directory runs under any configured id.
    ForgetsOwner,
    /// The refusal of another node's directory advises to start with an empty one.
    AdvisesErasure,
    /// Initial voters with empty disks heed only each other.
    IgnoresSurvivors,
    /// Copied files start like the original.
    TrustsCopiedFiles,
    /// A node that is cut off keeps the connections of its clients.
    KeepsClients,
    /// A node judges only the links that it has opened.
    KnowsOneDirection,
    /// Each stall of a node counts as the lasting delay of its links.
    TrustsStalls,
    /// A conditional append checks only the committed records of its key.
    ChecksOnlyCommitted,
}

impl Mutant {
    pub(crate) fn needs_slowness(self) -> bool {
        matches!(
            self,
            Self::FixedTimes
                | Self::DropsLateHeartbeats
                | Self::DropsLateVotes
                | Self::BlocksRuntime
                | Self::KeepsHangingDisk
        )
    }

    pub(crate) fn needs_copies(self) -> bool {
        matches!(self, Self::RestartsCopies | Self::ThrottlesNewRecords)
    }

    pub(crate) fn needs_operator(self) -> bool {
        matches!(
            self,
            Self::ReadyWhileEmpty
                | Self::ForgetsAddresses
                | Self::SkipsDrainingLostNodes
                | Self::IgnoresZones
                | Self::KeepsDraining
                | Self::DropsEarlyAnnouncements
                | Self::LeavesOldCopy
                | Self::ForgetsOwner
                | Self::AdvisesErasure
                | Self::IgnoresSurvivors
                | Self::TrustsCopiedFiles
                | Self::KeepsClients
                | Self::KnowsOneDirection
                | Self::TrustsStalls
                | Self::ChecksOnlyCommitted
        )
    }

    pub(crate) fn needs_keys(self) -> bool {
        self == Self::ChecksOnlyCommitted
    }

    pub(crate) fn needs_brokers(self) -> bool {
        matches!(
            self,
            Self::DropsMarkers
                | Self::InvertsMarkers
                | Self::DropsSettlements
                | Self::DropsForwardedBatches
                | Self::RepeatsForwardedBatches
                | Self::DropsFinishedMoves
                | Self::RepeatsProducerIds
                | Self::MovesByOldMetadata
                | Self::HidesUsage
                | Self::ForgetsSurvivors
                | Self::OverstatesEnds
                | Self::ReusesOffsets
        ) || self.needs_bucket()
            || self.front().is_some()
            || self.workload().is_some()
    }

    pub(crate) fn workload(self) -> Option<Kind> {
        match self {
            Self::RepeatsCommands | Self::SkipsMessages => Some(Kind::Keyspace),
            Self::OmitsFillers
            | Self::AppendsAfterFailure
            | Self::SkipsComparison
            | Self::CopiesOffsetsBeyondEnd
            | Self::PromotesOpenTransaction => Some(Kind::Mirror),
            Self::TrustsSchemaCopy | Self::RepeatsSchemaIds => Some(Kind::Schemas),
            _ => None,
        }
    }

    pub(crate) fn front(self) -> Option<Front> {
        match self {
            Self::DropsRoutedLetters
            | Self::RepeatsRoutedLetters
            | Self::DeletesOwedLetters
            | Self::HidesLostDeliveries
            | Self::DelaysBindings => Some(Front::Amqp),
            Self::ForgetsTokens
            | Self::DropsStreamAcknowledgements
            | Self::TrimsEverything
            | Self::ForgetsRenewals => Some(Front::Streams),
            _ => None,
        }
    }

    pub(crate) fn needs_bucket(self) -> bool {
        matches!(
            self,
            Self::DropsUploads
                | Self::ConfirmsWritesEarly
                | Self::DeletesOtherObject
                | Self::IgnoresDeletions
                | Self::ReturnsOtherObject
                | Self::CopiesOtherObject
                | Self::AltersLists
                | Self::LosesEvictedAborts
                | Self::SearchesOnlyDisks
                | Self::ReportsOutageAsOutOfRange
                | Self::ForgetsEvictedProducers
                | Self::CountsBothTiers
                | Self::RepeatsPoints
                | Self::IgnoresOpenTransactions
                | Self::TrustsSurvivors
                | Self::IgnoresClaims
                | Self::EvictsUnconfirmed
                | Self::IgnoresMissingObjects
        ) || self.needs_restore()
    }

    /// Returns whether the mutant has an effect only if the cluster is restored.
    pub(crate) fn needs_restore(self) -> bool {
        matches!(
            self,
            Self::RestoresOlderOutput
                | Self::RestoresOlderPositions
                | Self::IgnoresOwner
                | Self::DeletesFormerPoints
                | Self::TrustsSurvivors
        )
    }

    /// Returns whether the mutant has an effect only if disks are corrupted.
    pub(crate) fn needs_corruption(self) -> bool {
        matches!(
            self,
            Self::HidesCorruption | Self::SkipsRepair | Self::IgnoresBadSectors
        )
    }

    /// Returns whether the mutant has an effect only if clocks are far from the true time.
    pub(crate) fn needs_clocks(self) -> bool {
        matches!(self, Self::TrustsOwnClock | Self::ShortensUnconfirmedDelays)
    }

    /// Returns whether the mutant has an effect only if partitions are compacted.
    pub(crate) fn needs_compaction(self) -> bool {
        self == Self::DropsKey
    }

    /// Returns whether the mutant has an effect only if there is a consumer group.
    pub(crate) fn needs_groups(self) -> bool {
        matches!(
            self,
            Self::KeepsRevokedPartitions | Self::IgnoresCommitErrors
        )
    }

    /// Returns whether the mutant has an effect only if there are queues.
    pub(crate) fn needs_queues(self) -> bool {
        matches!(
            self,
            Self::ForgetsLocks
                | Self::AnswersBeforeCommit
                | Self::ForgetsAccepts
                | Self::IgnoresBusyKey
                | Self::IgnoresClockSetBack
                | Self::ShortensUnconfirmedDelays
                | Self::DropsScheduled
                | Self::FinishesUnstoredDeadLetters
                | Self::RenumbersDeadLetters
                | Self::LimitsOffsetWindow
                | Self::IgnoresMemoryLimit
                | Self::ForgetsIds
                | Self::IgnoresLatePriorities
        )
    }

    /// Returns whether the mutant has an effect only if there are transactions.
    pub(crate) fn needs_transactions(self) -> bool {
        matches!(
            self,
            Self::MarksBeforeDecision
                | Self::ForgetsParticipant
                | Self::AdmitsOldEpoch
                | Self::ForgetsDecision
                | Self::AnswersNothingOpen
                | Self::IgnoresMarkerNumber
                | Self::AbortsCommitted
                | Self::SkipsRegistration
                | Self::AcceptsLateRegistration
                | Self::TrustsUncommittedMarkers
                | Self::ExpiresOpenProducers
                | Self::LosesAbortedRanges
                | Self::CompactsMarkers
                | Self::ShowsPendingOffsets
        )
    }
}
