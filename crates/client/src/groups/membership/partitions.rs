//! The assigned partitions of a member: start, revocation and commits.

use super::{
    start::{is_refusal, start_offset},
    *,
};

/// How long a revoked partition waits for its unfinished records. A failed one is never finished.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

impl MembershipManager {
    /// Adopts an assignment, and drops the partitions of topics that were created again. They go
    /// before the epoch advances, because the coordinator refuses their commits only until then.
    pub(super) fn replace_assignment(&mut self, assignment: quipu_proto::v1::Assignment) {
        let topic_ids = (assignment.topic_ids.into_iter())
            .filter_map(|(name, id)| Some((name, TopicId::parse(&id)?)));
        let before = self.progress.replace_topic_ids(topic_ids.collect());
        let replaced = self.partitions.extract_if(|(topic, _), _| {
            self.progress
                .is_replaced(topic, before.get(&**topic).copied())
        });
        let replaced: Vec<_> = replaced.collect();
        self.lose_partitions(replaced);
        self.assignment = CurrentAssignment {
            epoch: assignment.epoch,
            owned: topic_partitions(assignment.owned),
            revoking: topic_partitions(assignment.revoking),
        };
        let kept = self.assignment.owned.difference(&self.assignment.revoking);
        self.progress
            .granted
            .send_replace(Some(kept.cloned().collect()));
        self.progress.set_member(GroupMember {
            epoch: assignment.epoch,
            ..self.progress.member()
        });
    }

    /// Starts and revokes partitions to match the assignment. Returns revoked partitions that are
    /// not in use and can be released immediately.
    pub(super) fn reconcile(&mut self) -> Vec<TopicPartition> {
        let wanted: Vec<_> = self
            .assignment
            .owned
            .difference(&self.assignment.revoking)
            .cloned()
            .collect();
        for partition in wanted {
            if !self.partitions.contains_key(&partition) {
                self.start(partition);
            }
        }
        let (mut free, mut stop) = (Vec::new(), Vec::new());
        for partition in &self.assignment.revoking {
            match self.partitions.get(partition) {
                Some(PartitionState::Running) => stop.push(partition.clone()),
                Some(PartitionState::Stopping) => {}
                Some(PartitionState::Starting(_)) | None => free.push(partition.clone()),
            }
        }
        for partition in &stop {
            self.partitions
                .insert(partition.clone(), PartitionState::Stopping);
        }
        for partition in &free {
            self.partitions.remove(partition);
        }
        let owned = &self.assignment.owned;
        let lost = self
            .partitions
            .extract_if(|partition, _| !owned.contains(partition));
        let lost: Vec<_> = lost.collect();
        self.lose_partitions(lost);
        if !stop.is_empty() {
            let _ = self.events.send(Event::Revoked(stop));
        }
        free
    }

    /// Starts to read a partition once its start offset is known.
    pub(super) fn start(&mut self, partition: TopicPartition) {
        self.last_start_id += 1;
        let number = self.last_start_id;
        self.partitions
            .insert(partition.clone(), PartitionState::Starting(number));
        self.look_up_start(partition, number, 0);
    }

    /// Looks up the start offset of a partition in the background, after a delay if earlier lookups
    /// have failed.
    fn look_up_start(&mut self, partition: TopicPartition, number: u64, failures: u32) {
        let progress = Arc::clone(&self.progress);
        let config = Arc::clone(&self.config);
        let member = progress.member();
        let finding = async move {
            if failures > 0 {
                sleep(backoff(failures, INITIAL_BACKOFF, MAX_START_BACKOFF)).await;
            }
            let found = match start_offset(&progress, member, &partition, &config).await {
                Err(error) if is_refusal(&error) => return TaskResult::Refused(error),
                found => found,
            };
            TaskResult::Started {
                found,
                partition,
                number,
                failures,
            }
        };
        self.tasks.spawn(finding);
    }

    /// Completes a revocation: waits for unfinished records, notifies the listener and commits the
    /// offsets. The consumer returns no more records of these partitions.
    pub(super) fn finish_revocation(&mut self, partitions: Vec<TopicPartition>) {
        let (progress, config) = (Arc::clone(&self.progress), Arc::clone(&self.config));
        let committing = async move {
            let time = DRAIN_TIMEOUT.min(config.rebalance_timeout / 2);
            if timeout(time, progress.drain(&partitions)).await.is_err() {
                tracing::warn!(
                    group = config.group,
                    "records of revoked partitions were not finished within {time:?}: the next owner repeats them"
                );
            }
            if let Some(listener) = &config.listener {
                listener.on_partitions_revoked(&partitions).await;
            }
            if config.auto_commit_interval.is_some()
                && let Err(error) = progress.commit(Some(&partitions)).await
            {
                // The next owner processes some records again.
                tracing::warn!(%error, "the offsets of revoked partitions were not committed");
            }
            TaskResult::Released(partitions)
        };
        self.tasks.spawn(committing);
    }

    pub(super) fn commit(&mut self) {
        if std::mem::replace(&mut self.committing, true) {
            return;
        }
        let progress = Arc::clone(&self.progress);
        let committing = async move {
            match progress.commit(None).await {
                // The member works again, so an earlier loss must not fail its `close`.
                Ok(true) => {
                    if let Err(error) = progress.take_loss() {
                        tracing::warn!(%error, "offsets were not committed");
                    }
                }
                Err(error) if !is_membership_lost(&error) => {
                    tracing::warn!(%error, "offsets were not committed: the next commit includes them");
                }
                Ok(false) | Err(_) => {}
            }
            TaskResult::Committed
        };
        self.tasks.spawn(committing);
    }

    /// Handles the result of a spawned task. Returns partitions that can be released now.
    pub(super) fn on_task_done(
        &mut self,
        done: Result<TaskResult, JoinError>,
    ) -> Result<Vec<TopicPartition>> {
        let done = match done.map_err(JoinError::try_into_panic) {
            Ok(done) => done,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // Only the end of the runtime cancels a task.
            Err(Err(_)) => return Ok(Vec::new()),
        };
        match done {
            TaskResult::Refused(error) => return Err(error),
            TaskResult::Committed => self.committing = false,
            TaskResult::Started {
                partition,
                number,
                failures,
                found,
            } => {
                if self.partitions.get(&partition) != Some(&PartitionState::Starting(number)) {
                    return Ok(Vec::new());
                }
                match found {
                    Ok(start) => {
                        let ownership = Ownership {
                            number,
                            start: start.offset,
                            is_oldest: start.is_oldest,
                            topic_id: self.progress.topic_id(&partition.0),
                        };
                        self.partitions
                            .insert(partition.clone(), PartitionState::Running);
                        self.progress.set_baseline(&partition, start.baseline);
                        self.progress.add_partition(partition.clone(), ownership);
                        if let Some(listener) = &self.config.listener {
                            listener.on_partitions_assigned(std::slice::from_ref(&partition));
                        }
                        let _ = self
                            .events
                            .send(Event::Assigned(vec![(partition, ownership)]));
                    }
                    // Some nodes may not know a new partition yet. If it was deleted, the next
                    // assignment ends these lookups.
                    Err(error) => {
                        if failures == FAILURES_BEFORE_WARNING {
                            tracing::warn!(topic = %partition.0, partition = partition.1, %error, "a partition cannot be read: the consumer retries while it is assigned");
                        }
                        self.look_up_start(partition, number, failures.saturating_add(1));
                    }
                }
            }
            TaskResult::Released(partitions) => {
                let mut released = partitions;
                // Do not release partitions that were lost meanwhile.
                released.retain(|partition| {
                    self.partitions.get(partition) == Some(&PartitionState::Stopping)
                });
                for partition in &released {
                    self.partitions.remove(partition);
                    match self.config.auto_commit_interval {
                        // The last commit may have failed.
                        Some(_) => self.progress.lose_partition(partition),
                        None => self.progress.remove_partition(partition),
                    }
                }
                let mut free = self.reconcile();
                free.retain(|partition| !released.contains(partition));
                let revoking = &self.assignment.revoking;
                released.retain(|partition| revoking.contains(partition));
                free.extend(released);
                return Ok(free);
            }
        }
        Ok(Vec::new())
    }
}
