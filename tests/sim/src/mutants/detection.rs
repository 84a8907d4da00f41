//! The invariants that must detect each mutant.

use super::Mutant;

impl Mutant {
    /// Returns the invariants that may detect the mutant. One of them must be the first that fails.
    pub(crate) fn caught_by(self) -> &'static [&'static str] {
        match self {
            // The node also loses its votes, so it may vote twice in a term.
            Self::LosesSyncs | Self::LosesDisk => &[
                "acknowledged",
                "one-leader",
                "unchanged",
                "high-watermark",
                "recovery",
                "equal",
                "progress",
            ],
            // openraft's leader may be the first to notice that a follower's log has become
            // shorter, or may stop replicating to it. The group also does not quiesce if a follower
            // acknowledges more entries than it has.
            Self::AnswersBeforeFlush => &[
                "acknowledged",
                "unchanged",
                "high-watermark",
                "panic",
                "silent",
                "progress",
            ],
            Self::VotesTwice => &["one-leader"],
            // Out-of-order batches are rejected. If the expected batch never arrives, the producer
            // makes no progress.
            Self::RenumbersRetries => &["no-duplicates", "progress"],
            Self::AcceptsLeaderAcks => &["acknowledged", "high-watermark"],
            Self::ReadsUncommitted => &["unchanged", "acknowledged"],
            Self::SkipsDirectorySyncs => &["recovery", "acknowledged", "high-watermark"],
            Self::RefersToUnsyncedBatches => &["recovery"],
            Self::SkipsRecords => &["order"],
            Self::FlipsBits => &["unchanged"],
            Self::AltersBatches => &["unchanged", "equal"],
            Self::StaysPartitioned => &["progress", "assignment", "leadership-transfer"],
            Self::LowersHighWatermark => &["high-watermark"],
            Self::PromotesTooEarly => &["caught-up"],
            Self::FinishesMoveTooEarly => &["assignment", "acknowledged", "progress"],
            Self::SkipsJointConsensus => &["configurations"],
            Self::KeepsRemovedReplica => &["removed"],
            // The replica votes for candidates that have missed its moves, or becomes the leader
            // itself.
            Self::ForgetsRemoval => &["acknowledged", "one-leader", "unchanged", "high-watermark"],
            // A leader that believes the claim sends the entries after it, which are rejected. The
            // replica never catches up or quiesces, and leadership can't be transferred to it.
            Self::ClaimsLostEntries => &[
                "silent",
                "leadership-transfer",
                "acknowledged",
                "unchanged",
                "equal",
                "panic",
                "assignment",
                "caught-up",
                "progress",
            ],
            Self::TransfersToLaggingReplica => &["leadership-transfer"],
            Self::HidesLostNodes => &["wake-up"],
            Self::FixedTimes | Self::DropsLateHeartbeats | Self::DropsLateVotes => {
                &["progress", "leader-stays", "confirmed"]
            }
            Self::BlocksRuntime => &["panic"],
            Self::KeepsHangingDisk => &["progress"],
            Self::NeverQuiesces => &["silent"],
            // The corrupt replica may have no readers, but other replicas may copy its data.
            Self::HidesCorruption => &["unchanged", "equal", "repaired"],
            Self::SkipsRepair => &["repaired"],
            // A start reads the active segments.
            Self::IgnoresBadSectors => &["repaired", "recovery"],
            Self::RestartsCopies | Self::ThrottlesNewRecords => &["copied"],
            Self::DropsKey => &["compacted"],
            Self::KeepsRevokedPartitions => &["exclusive"],
            Self::IgnoresCommitErrors => &["committed"],
            Self::TrustsOwnClock => &["retained"],
            Self::ForgetsLocks => &["held"],
            // If the epoch of a batch of dead letters is lost, the next leader uses a fenced epoch.
            // The queue then never becomes empty.
            Self::AnswersBeforeCommit => &[
                "counted",
                "settled",
                "held",
                "due",
                "dead",
                "keyed",
                "kept",
                "independent",
            ],
            Self::ForgetsAccepts => &["settled", "dead"],
            Self::IgnoresBusyKey => &["keyed"],
            Self::IgnoresClockSetBack | Self::ShortensUnconfirmedDelays => &["due"],
            Self::DropsScheduled => &["kept"],
            Self::FinishesUnstoredDeadLetters => &["dead", "kept"],
            Self::RenumbersDeadLetters => &["dead"],
            Self::LimitsOffsetWindow => &["independent"],
            Self::IgnoresMemoryLimit => &["bounded"],
            Self::ForgetsIds => &["unique"],
            Self::IgnoresLatePriorities => &["urgent"],
            // If only the offsets or only the output are committed, an input is not processed once.
            Self::MarksBeforeDecision => &["atomic", "aborted-read", "final", "once"],
            Self::ForgetsParticipant
            | Self::AnswersNothingOpen
            | Self::SkipsRegistration
            | Self::AcceptsLateRegistration => &["released"],
            Self::AdmitsOldEpoch => &["fenced", "final", "aborted-read"],
            Self::ForgetsDecision => &["final"],
            Self::IgnoresMarkerNumber => &["atomic", "aborted-read", "lost-write", "stable"],
            Self::AbortsCommitted => &["lost-write", "atomic"],
            Self::TrustsUncommittedMarkers | Self::ExpiresOpenProducers => &["stable"],
            // A record that was read counts as committed, also that of a fenced producer.
            Self::LosesAbortedRanges => &["aborted-read", "fenced"],
            Self::CompactsMarkers => &["same"],
            Self::ShowsPendingOffsets => &["once"],
            Self::DropsMarkers => &["released", "atomic"],
            Self::InvertsMarkers => &["atomic"],
            Self::DropsSettlements => &["settled", "dead"],
            Self::DropsForwardedBatches => &["dead", "kept"],
            Self::RepeatsForwardedBatches => &["dead"],
            // The messages of a schedule and of a delayed exchange are forwarded in the same way.
            Self::DropsRoutedLetters => &["kept", "scheduled", "delayed"],
            Self::TrimsEverything | Self::ForgetsRenewals => &["kept"],
            // Its reply lacks the end, so the next queue on a vacant topic gets the old messages.
            Self::DeletesOwedLetters => &["kept", "deleted"],
            Self::RepeatsRoutedLetters => &["no-duplicates"],
            Self::HidesLostDeliveries => &["ordered"],
            Self::DelaysBindings => &["routed"],
            Self::ForgetsTokens => &["keys"],
            Self::RepeatsCommands => &["once", "kept"],
            Self::SkipsMessages => &["published"],
            Self::OmitsFillers | Self::AppendsAfterFailure => {
                &["mirrored-records", "mirror-continues"]
            }
            Self::SkipsComparison => &["mirrored-records"],
            Self::CopiesOffsetsBeyondEnd => &["mirrored-offsets"],
            Self::PromotesOpenTransaction => &["promoted"],
            Self::TrustsSchemaCopy => &["confirmed-schemas"],
            Self::RepeatsSchemaIds => &["schema-ids", "confirmed-schemas"],
            Self::DropsStreamAcknowledgements => &["settled"],
            Self::DropsFinishedMoves | Self::MovesByOldMetadata => &["assignment"],
            Self::HidesUsage => &["healed"],
            // A partition that starts empty repeats its terms.
            Self::ForgetsSurvivors => &["recovered", "one-leader"],
            Self::OverstatesEnds => &["rewound"],
            Self::ReusesOffsets => &["unique"],
            Self::RepeatsProducerIds => &["metadata", "atomic", "dead", "kept"],
            Self::DropsUploads | Self::ConfirmsWritesEarly => &["named"],
            Self::DeletesOtherObject => &["named", "window"],
            Self::IgnoresDeletions => &["garbage"],
            // A move also keeps its old replicas until the bucket shows their records.
            Self::ReturnsOtherObject => &["readable", "restored", "assignment"],
            Self::CopiesOtherObject => &["restored"],
            Self::AltersLists => &["lists"],
            Self::LosesEvictedAborts => &["atomic"],
            Self::SearchesOnlyDisks => &["lookup"],
            Self::ReportsOutageAsOutOfRange => &["in-range"],
            Self::ForgetsEvictedProducers => &["duplicate"],
            Self::CountsBothTiers => &["retained", "in-range", "restored", "lookup"],
            // The earlier point also lacks the records that were acknowledged since.
            Self::RepeatsPoints => &["point", "named", "cut"],
            Self::IgnoresOpenTransactions => &["cut"],
            Self::TrustsSurvivors => &["salvaged"],
            Self::RestoresOlderOutput => &["continued"],
            Self::RestoresOlderPositions => &["revived", "settled"],
            Self::IgnoresClaims | Self::IgnoresOwner => &["writer"],
            Self::EvictsUnconfirmed => &["evicted"],
            Self::IgnoresMissingObjects => &["replaced"],
            Self::DeletesFormerPoints => &["window"],
            Self::ReadyWhileEmpty | Self::AdvisesErasure => &["kept"],
            Self::KeepsClients | Self::KnowsOneDirection => &["dismissed"],
            Self::TrustsStalls => &["replaced"],
            Self::ForgetsOwner => &["owned"],
            Self::IgnoresSurvivors => &["undivided"],
            Self::TrustsCopiedFiles => &["kept", "unique"],
            Self::ForgetsAddresses | Self::SkipsDrainingLostNodes | Self::KeepsDraining => {
                &["healthy"]
            }
            Self::LeavesOldCopy => &["healthy", "survives", "kept"],
            Self::ChecksOnlyCommitted => &["conditional"],
            Self::IgnoresZones => &["survives"],
            Self::DropsEarlyAnnouncements => &["leaders"],
        }
    }
}
