//! The items that release f3b5dd26 adds to `quipu-client`. It also brings back names of 40231c5,
//! which the files of that release have.

use super::*;

function! { Client::set_rack: fn(it: &Client, rack: &str) -> () }
function! { Client::operations: fn(it: &Client) -> Operations }

implements! { Credentials: Eq + PartialEq }

function! { DeadLetterQueue::discard: async fn(it: &DeadLetterQueue, filter: &DeadLetterFilter) ->
Result<u64> }

fields! { ConsumerConfig { initial_offset_reset: OffsetReset } }
fields! { Envelope { initial_data_version: Option<String> } }

function! { Monitor::queue_consumers: async fn(it: &Monitor, topic: &str, group: &str) ->
Result<Vec<monitor::QueueConsumer>> }

implements! { Operations: Clone + Debug + Send + Sync + Unpin }
function! { Operations::config: async fn(it: &Operations) -> Result<Vec<operations::ClusterSetting>>
}
function! { Operations::alter_config: async fn(it: &Operations, change:
&operations::ClusterConfigChange) -> Result<Vec<String>> }
function! { Operations::alter_request_quota: async fn(it: &Operations, quota:
&operations::RequestQuota) -> Result<()> }
function! { Operations::alter_connection_quota: async fn(it: &Operations, quota:
&operations::ConnectionQuota) -> Result<()> }
function! { Operations::usage_quotas: async fn(it: &Operations) -> Result<operations::UsageQuotas> }
function! { Operations::set_maintenance: async fn(it: &Operations, node: u64, maintenance: bool) ->
Result<()> }
function! { Operations::activity: async fn(it: &Operations) -> Result<operations::Activity> }
function! { Operations::bucket: async fn(it: &Operations) -> Result<operations::BucketStatus> }
function! { Operations::create_restore_point: async fn(it: &Operations) ->
Result<operations::RestorePointSummary> }
function! { Operations::verify_bucket: async fn(it: &Operations, request:
&operations::VerifyBucketRequest) -> Result<operations::VerifyBucketResponse> }
function! { Operations::restore: async fn(it: &Operations, request: &operations::RestoreRequest) ->
Result<operations::RestoreResponse> }
function! { Operations::amqp_topology: async fn(it: &Operations, vhost: &str, queue: &str) ->
Result<operations::AmqpTopology> }
function! { Operations::import_amqp: async fn(it: &Operations, definitions: &str, vhost: &str) ->
Result<operations::AmqpImport> }
function! { Operations::plan_recovery: async fn(it: &Operations, lost_nodes: &[u64]) ->
Result<Vec<operations::LostPartition>> }
function! { Operations::recover: async fn(it: &Operations, lost_nodes: &[u64]) ->
Result<Vec<operations::LostPartition>> }

function! { Subscriptions::list_disabled: async fn(it: &Subscriptions) -> Result<Vec<QueueName>> }

exports! { quipu_client::operations { Operations } }
