//! All fields of each struct that a program for release f3b5dd26 can write as a literal.
//!
//! If one of these structs gains a field, such a program does not compile, and neither does this
//! file. Put the new value into a method, or into a new type with `#[non_exhaustive]`.

use super::*;

literal! { AccessDecision { allowed, acl } }
literal! { CircuitBreakerConfig { failure_threshold, pause, max_pause } }
literal! { ClientConfig { brokers, connect_timeout, request_timeout, keep_alive_interval, client_id,
tls, credentials, keep_alive } }
literal! { ClusterDescription { cluster_id, controller_id, nodes, version, states } }
literal! { ClusterHealth { cluster_id, metadata_leader, nodes, partitions, problems,
uneven_replicas, uneven_leaders } }
literal! { ConsumerBatch { topic, partition, records } }
literal! { ConsumerConfig { fetch_max_bytes, prefetch, offset_reset, isolation, retry_backoff,
retry_backoff_max, fetch_bytes, out_of_range, initial_offset_reset } }
literal! { ConsumerRecord { topic, partition, offset, timestamp, key, value, headers } }
literal! { Cron { name, expression } }
literal! { DeadLetter { partition, offset, timestamp, failure, key, value, headers, value_omitted,
redriven, trail, value_left } }
literal! { DeadLetterFilter { queue, partition, from, to, key, include_redriven } }
literal! { Envelope { id, event_type, source, data_version, time, correlation_id, content_type,
trace, extensions, version, initial_data_version } }
literal! { FailureMetadata { topic, partition, offset, timestamp, group, attempts, first_failed_at,
failed_at, cause } }
literal! { GroupConfig { group, topics, pattern, start, auto_commit_interval, instance_id,
client_id, rack, assignor, session_timeout, rebalance_timeout, max_poll_interval, consumer,
listener, auto_commit } }
literal! { GroupDescription { group, epoch, assignor, members, coordinator } }
literal! { GroupListing { group, kind, state, members } }
literal! { GroupOffset { topic, partition, offset, leader_epoch, metadata, committed_at } }
literal! { HealthProblem { kind, node, topic, partitions, message } }
literal! { HistoryEntry { offset, timestamp, principal, description } }
literal! { HistoryPage { entries, next_offset } }
literal! { Letters { partition, from, to, key, redriven } }
literal! { ListedOffset { offset, timestamp } }
literal! { MemberDescription { id, instance_id, client_id, rack, epoch, topics, pattern, owned,
revoking } }
literal! { NewTopic { name, partitions, replication_factor, config } }
literal! { Node { id, address } }
literal! { NodeState { id, rack, reached, draining, metadata_voter, replicas, leaders, trouble } }
literal! { OpenTransaction { topic, partition, first_offset, producer, last_write } }
literal! { PartitionDescription { partition, leader, leader_epoch, replicas, log_start_offset,
high_watermark, size_bytes, damage, leaving, joining, lagging } }
literal! { PendingLock { member_id, remaining_ms } }
literal! { PendingRange { first_offset, end_offset, deliveries, failures, state } }
literal! { PlannedMove { topic, partition, from, to } }
literal! { ProducerConfig { acks, compression, linger, batch_bytes, buffer_bytes, max_in_flight,
idempotent, delivery_timeout, request_timeout, retry_backoff, retry_backoff_max } }
literal! { ProducerIdentity { id, epoch } }
literal! { QueueConfig { partitions, settings, start_offsets } }
literal! { QueueDescription { queue, length, settings } }
literal! { QueueLength { waiting, locked, delayed, dead, oldest_timestamp_ms } }
literal! { QueueName { topic, group } }
literal! { Quota { client_id, produce_bytes_per_second, fetch_bytes_per_second, user } }
literal! { QuotaChange { client_id, produce_bytes_per_second, fetch_bytes_per_second, user } }
literal! { QuotaUser { name, per_client_id } }
literal! { RebalancePlan { moves, in_progress } }
literal! { ReceiverConfig { prefetch, buffer_bytes, lock_duration, extend_locks } }
literal! { RecordHeader { key, value } }
literal! { RecordMetadata { partition, offset, timestamp } }
literal! { RedriveSummary { sent, skipped } }
literal! { Redriven { sent, kept } }
literal! { Reply { value, headers } }
literal! { RequesterConfig { reply_topic, partition, timeout, producer } }
literal! { StoredRecord { offset, timestamp, key, value, headers } }
literal! { Subscription { queue, url } }
literal! { SubscriptionConfig { url, secret, queue } }
literal! { TlsConfig { ca, identity } }
literal! { TlsIdentity { cert, key } }
literal! { Topic { name, id, partitions, replication_factor, config, internal } }
literal! { TopicDescription { topic, partitions } }
literal! { TopicPartitions { topic, partitions } }
literal! { TraceContext { parent, state } }
literal! { TransactionDescription { transactional_id, coordinator, producer, state, timeout,
started_at, partitions } }
literal! { TransactionalProducerConfig { producer, transaction_timeout } }
literal! { TransformConfig { group, transactional_id, producer, commit_interval, commit_bytes,
retry_delays, attempt_timeout } }
literal! { UserChange { create, password, access_key, add_roles, remove_roles } }
literal! { UserDescription { name, mechanisms, has_access_key, roles } }
literal! { Work { record, attempt, first_failed_at } }
literal! { WorkerConfig { group, topic, order, concurrency, retry_delays, settings,
overwrite_settings, attempt_timeout, breaker, lock_duration, prefetch, buffer_bytes, drain_timeout,
commit_interval, window, producer } }
literal! { acl::Acl { principal, host, resource_type, pattern_type, name, operation, permission } }
literal! { monitor::ClientStatistics { client_id, user, throughput } }
literal! { monitor::GroupStatistics { group, topic, queue, lag, lag_seconds, retention_ratio,
consumed_per_second, in_flight, delayed, dead_letters, partitions } }
literal! { monitor::History { start_ms, interval_ms, columns, incomplete } }
literal! { monitor::HistoryQuery { series, range, topic, group } }
literal! { monitor::NodeEvent { node_id, time_ms, error, message } }
literal! { monitor::NodeUsage { version, started_at_ms, throughput, disk_free_bytes, disk_bytes,
memory_bytes, processor_cores, produce_p99_seconds, sync_p99_seconds } }
literal! { monitor::PartitionLag { partition, committed_offset, high_watermark, lag, lag_seconds } }
literal! { monitor::PartitionStatistics { partition, log_start_offset, high_watermark, size_bytes,
records_per_second } }
literal! { monitor::QueueConsumer { client_id, user, address, messages_per_second } }
literal! { monitor::Statistics { nodes, missing_nodes, topics, groups, clients } }
literal! { monitor::StatisticsQuery { topic, group } }
literal! { monitor::Throughput { records_in, bytes_in, bytes_out } }
literal! { monitor::TopicStatistics { topic, throughput, size_bytes, records, partitions } }
literal! { operations::Activity { moves, notes, maintenance } }
literal! { operations::AmqpBinding { vhost, source, destination, is_to_exchange, routing_key,
arguments } }
literal! { operations::AmqpConsumer { vhost, queue, tag, node, client, prefetch, exclusive,
is_active } }
literal! { operations::AmqpExchange { vhost, name, r#type, auto_delete, internal, arguments } }
literal! { operations::AmqpImport { vhosts, policies, exchanges, queues, bindings, skipped, errors }
}
literal! { operations::AmqpPolicy { vhost, name, pattern, applies_to, priority, arguments } }
literal! { operations::AmqpQueue { vhost, name, topic, node, exclusive, auto_delete, arguments,
waiting, locked, consumers } }
literal! { operations::AmqpTopology { vhosts, exchanges, queues, bindings, consumers, policies } }
literal! { operations::BucketStatus { url, read_only, topics, points, problems, notes,
restoring_partitions } }
literal! { operations::ClusterConfigChange { set, reset, confirm_deletion, validate_only } }
literal! { operations::ClusterSetting { name, value, is_set } }
literal! { operations::ConnectionQuota { address, connections_per_second } }
literal! { operations::LostPartition { topic, partition, survivors, end_offset } }
literal! { operations::MoveProgress { topic, partition, leaving, joining, copied_bytes, total_bytes
} }
literal! { operations::RequestQuota { client_id, user, micros_per_second } }
literal! { operations::RestoreCluster { url, take_over, without_secrets } }
literal! { operations::RestorePointSummary { time_ms, partitions_behind } }
literal! { operations::RestoreRequest { at_ms, dry_run, scope } }
literal! { operations::RestoreResponse { point, topics, partitions, bytes, notes } }
literal! { operations::RestoreTopic { name, new_name } }
literal! { operations::TopicTiers { topic, partitions, local_bytes, bucket_bytes, objects,
pending_bytes, evicted_records } }
literal! { operations::UsageQuotas { requests, connections } }
literal! { operations::VerifyBucketRequest { topic, partition, from_offset, all_bytes } }
literal! { operations::VerifyBucketResponse { objects, bytes, problems, next_offset } }
